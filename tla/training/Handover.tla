------------------------------ MODULE Handover ------------------------------
(***************************************************************************)
(* Workers that keep their process hand the training's state from one      *)
(* round to the next.  For Job.tla a parked worker is a stopped one, and   *)
(* this module takes from there only that a round begins with stopped      *)
(* workers, after some member has left the round before it.                *)
(*                                                                         *)
(* A state is the list of what has happened to it: first the negated       *)
(* number of the worker that built it, then the round of each commit, and  *)
(* 10 plus the round of each call of after_step.  So a repeated call has   *)
(* another result.  A 0 stands for a change that is half done.             *)
(*                                                                         *)
(* Workers cannot compare states.  They compare versions, which name the   *)
(* last commit, and marks, which say what has followed it.  The invariants *)
(* are about the states.                                                   *)
(*                                                                         *)
(* A worker may lose its round or its process at any step.  So a vote can  *)
(* reach some members and not others, and a worker of an old round can     *)
(* still commit while a later round runs.                                  *)
(*                                                                         *)
(* Left out are the contents of a state and how it is copied and compared, *)
(* checkpoints, and time.  So are the guesses about work in the body of    *)
(* the training loop and between two loops, with their parts of a mark.    *)
(* Here a parked worker may give up its state for any reason.              *)
(***************************************************************************)
EXTENDS Integers, Sequences

CONSTANTS
    N,              \* the number of workers
    HasAfterStep,   \* whether the script passes after_step to round.steps
    Rounds,         \* how many rounds may begin
    Commits,        \* how many votes may succeed
    Crashes,        \* how often a worker may be replaced by a new process
    StoreLosses,    \* how often the job may count its rounds from 1 again
    Drains,         \* how often an operator may take a member out of the job
    GiveUps,        \* how often a worker may give up its state
    Mistake         \* "" or a wrong design: "most steps", "no vote", "parks torn", "copies in place", "no token",
                    \* "keeps mixture", "drains at once", "any state will do", "gives up silently",
                    \* "first holder", "position only", "no savepoint" or "no repetition"

VARIABLES
    w,          \* each worker: what it does, its round, its state, version and mark, and the plan of its round
    latest,     \* how many rounds have begun, which names the last one
    number,     \* the number that the job has given to that round
    members,    \* the workers with which it has begun
    floor,      \* the Age of the newest state that one of them has brought along
    loss,       \* the action that has taken their last copy of that state, or "" while they have one
    committed,  \* the states that a vote has allowed
    left        \* what remains of the budget

vars == <<w, latest, number, members, floor, loss, committed, left>>

Workers == 1 .. N
Fresh == [round |-> 0, commits |-> 0, token |-> 0, step |-> 0]
\* A mark says whether the last commit still needs its after_step, and which round has confirmed the last call.
NoMark == [due |-> FALSE, round |-> 0, token |-> 0]
NoPlan == [round |-> 0, token |-> 0, version |-> Fresh, mark |-> NoMark, state |-> <<>>]
NewProcess(i) == [pc |-> "parked", round |-> 0, state |-> <<-i>>, version |-> Fresh, mark |-> NoMark, plan |-> NoPlan]

TypeOK ==
    /\ \A i \in Workers :
        /\ w[i].pc \in {"parked", "copying", "ready", "voted", "changing", "called", "confirmed"}
        /\ w[i].round \in 0 .. latest
        /\ (w[i].pc = "parked") = (w[i].round = 0)
    /\ number \in 0 .. latest
    /\ members \subseteq Workers

Init ==
    /\ w = [i \in Workers |-> NewProcess(i)]
    /\ latest = 0
    /\ number = 0
    /\ members = {}
    /\ floor = 0
    /\ loss = ""
    /\ committed = {}
    /\ left = [rounds |-> Rounds, commits |-> Commits, crashes |-> Crashes, store_losses |-> StoreLosses,
               drains |-> Drains, give_ups |-> GiveUps]

Max(numbers) == CHOOSE n \in numbers : \A m \in numbers : n >= m
Pay(cost) == left[cost] > 0 /\ left' = [left EXCEPT ![cost] = @ - 1]

\* All counts are below 10.
Call(round) == 10 + round
IsCall(change) == change > 10

\* States are ordered by the round of their last commit, by their length, and by the round of the call after it.
Age(state) ==
    LET n == Len(state)
    IN IF n = 1 THEN 0
       ELSE IF IsCall(state[n]) THEN 100 * state[n - 1] + 10 * n + (state[n] - 10)
       ELSE 100 * state[n] + 10 * n

-----------------------------------------------------------------------------
\* The order of versions, and plan_handover of model/training/handover/plan.py.  A real token is random.  Here a later round
\* has a smaller one, so that no invariant holds because of their order.
Key(v) == (IF Mistake = "most steps" THEN 10000 * v.step ELSE 0) + 1000 * v.round + 100 * v.commits + 10 * v.token + v.step
Newest(group) == {i \in group : \A j \in group : Key(w[i].version) >= Key(w[j].version)}
\* The order of marks, and prefer_furthest of model/training/handover/trust.py.
Progress(mark) ==
    IF Mistake = "first holder" THEN 0
    ELSE (IF mark.due THEN 0 ELSE 100) + (IF Mistake = "position only" THEN 0 ELSE 10 * mark.round + mark.token)
Furthest(group) == {i \in Newest(group) : \A j \in Newest(group) : Progress(w[i].mark) >= Progress(w[j].mark)}
Source(group) == CHOOSE i \in Furthest(group) : \A j \in Furthest(group) : i <= j
\* must_build_again: if nobody holds a committed state, each worker builds its own anew.
Brought(group, i) == IF w[Source(group)].version = Fresh /\ Mistake # "keeps mixture" THEN <<-i>> ELSE w[i].state
Plan(group) ==
    LET source == w[Source(group)]
    IN [round |-> Max({source.version.round + 1, number + 1}), token |-> IF Mistake = "no token" THEN 0 ELSE 9 - latest,
        version |-> source.version, mark |-> source.mark, state |-> Brought(group, Source(group))]
NeedsCopy(group, i) == i # Source(group) /\ (w[i].version = Fresh \/ i \notin Furthest(group))

IsWhole == members # {} /\ \A i \in members : w[i].round = latest

\* Parked workers get a round, and tell each other their versions and marks.
Begin(group) ==
    /\ ~IsWhole /\ \A i \in group : w[i].pc = "parked"
    /\ Pay("rounds")
    /\ w' = [i \in Workers |-> IF i \notin group THEN w[i]
                ELSE [w[i] EXCEPT !.pc = IF NeedsCopy(group, i) THEN "copying" ELSE "ready",
                                  !.round = latest + 1, !.plan = Plan(group), !.state = Brought(group, i)]]
    /\ latest' = latest + 1
    /\ number' = number + 1
    /\ members' = group
    /\ floor' = Max({Age(Brought(group, i)) : i \in group})
    /\ loss' = ""
    /\ UNCHANGED committed

\* All members have come to their commit, so each has completed the collectives of this step.
Vote ==
    /\ IsWhole /\ \A i \in members : w[i].pc = "ready" /\ ~w[i].mark.due
    /\ Pay("commits")
    /\ w' = [i \in Workers |-> IF i \in members THEN [w[i] EXCEPT !.pc = "voted"] ELSE w[i]]
    /\ committed' = committed \cup {Append(w[i].state, latest) : i \in members}
    /\ UNCHANGED <<latest, number, members, floor, loss>>

\* All members have returned from after_step, and vote on that.
Confirm ==
    /\ IsWhole /\ \A i \in members : w[i].pc = "called"
    /\ w' = [i \in Workers |-> IF i \in members THEN [w[i] EXCEPT !.pc = "confirmed"] ELSE w[i]]
    /\ committed' = committed \cup {w[i].state : i \in members}
    /\ UNCHANGED <<latest, number, members, floor, loss, left>>

\* The store is lost, and the next round has nobody who remembers the last number.
LoseStore ==
    /\ Pay("store_losses")
    /\ number' = 0
    /\ UNCHANGED <<w, latest, members, floor, loss, committed>>

-----------------------------------------------------------------------------
\* A member holds the round's state or a later one, or is changing it.
IsHeld(workers) == members = {} \/ \E i \in members : workers[i].pc = "changing" \/ Age(workers[i].state) >= floor

Becomes(i, action, worker) ==
    /\ w' = [w EXCEPT ![i] = worker]
    /\ loss' = IF IsHeld(w') THEN "" ELSE IF loss = "" THEN action ELSE loss
    /\ UNCHANGED <<latest, number, members, floor, committed>>

\* A worker has received all of the source's state, and loads it.
Load(i) ==
    /\ w[i].pc = "copying"
    /\ Becomes(i, "Load", [w[i] EXCEPT !.pc = "ready", !.state = w[i].plan.state, !.version = w[i].plan.version,
                                       !.mark = w[i].plan.mark])
    /\ UNCHANGED left

\* It enters the block of its commit.  Without a vote, it would also do so with the result of an aborted collective.
Change(i) ==
    /\ w[i].pc = "voted" \/ (Mistake = "no vote" /\ w[i].pc = "ready" /\ ~(IsWhole /\ w[i].round = latest))
    /\ Becomes(i, "Change", [w[i] EXCEPT !.pc = "changing", !.state = Append(@, 0)])
    /\ UNCHANGED left

\* It comes to the end of that block.
Commit(i) ==
    LET old == w[i].version
        plan == w[i].plan
        new == [round |-> plan.round, commits |-> IF old.round = plan.round THEN old.commits + 1 ELSE 1,
                token |-> plan.token, step |-> old.step + 1]
    IN /\ w[i].pc = "changing"
       /\ Becomes(i, "Commit", [w[i] EXCEPT !.pc = "ready", !.state[Len(w[i].state)] = w[i].round, !.version = new,
                                            !.mark.due = HasAfterStep])
       /\ UNCHANGED left

\* It calls after_step, which changes its state and not its version.  A new round repeats a call that is still due.
AfterStep(i) ==
    /\ w[i].pc = "ready" /\ w[i].mark.due
    /\ Becomes(i, "AfterStep", [w[i] EXCEPT !.pc = "called", !.state = Append(@, Call(w[i].round))])
    /\ UNCHANGED left

\* It learns that all members have made the call, and adopts the result as its savepoint.
Adopt(i) ==
    LET mark == [due |-> FALSE, round |-> w[i].plan.round, token |-> w[i].plan.token]
    IN /\ w[i].pc = "confirmed"
       /\ Becomes(i, "Adopt", [w[i] EXCEPT !.pc = "ready", !.mark = mark])
       /\ UNCHANGED left

Spoiled(state) == <<state[1], 0>>

\* A collective fails or the agent asks for it, and the worker leaves its round.  A receiver with nothing to lose
\* loads in place, and so is left with a mixture of two states.  The savepoint undoes a call that is not adopted.
Park(i) ==
    LET isHalfCopied == w[i].pc = "copying" /\ (w[i].version = Fresh \/ Mistake = "copies in place")
        isUndone == w[i].pc \in {"called", "confirmed"} /\ Mistake # "no savepoint"
        old == w[i].state
        state == IF isHalfCopied THEN Spoiled(old) ELSE IF isUndone THEN SubSeq(old, 1, Len(old) - 1) ELSE old
    IN /\ w[i].pc \notin {"parked", "changing"} \/ (Mistake = "parks torn" /\ w[i].pc = "changing")
       /\ Becomes(i, "Park", [w[i] EXCEPT !.pc = "parked", !.round = 0, !.plan = NoPlan, !.state = state,
                                          !.mark.due = @ /\ Mistake # "no repetition"])
       /\ UNCHANGED left

\* It fails, hangs, does not park in time or is lost with its node.  A new process takes its place.
Crash(i) == Becomes(i, "Crash", NewProcess(i)) /\ Pay("crashes")

WithoutState(i) == [w[i] EXCEPT !.state = Spoiled(@), !.version = Fresh, !.mark = NoMark]

\* It doubts its state, or its script wants the checkpoint back.  It keeps its process and the useless values.
GiveUp(i) ==
    /\ w[i].pc = (IF Mistake = "gives up silently" THEN "ready" ELSE "parked") /\ w[i].version # Fresh
    /\ Becomes(i, "GiveUp", WithoutState(i))
    /\ Pay("give_ups")

\* A receiver's host has no room for the copy beside its older state, so it loads in place.
MakeRoom(i) ==
    /\ w[i].pc = "copying" /\ w[i].version # Fresh
    /\ Becomes(i, "MakeRoom", WithoutState(i))
    /\ Pay("give_ups")

\* Who holds the state, as far as an agent can tell, and may_take_last_copy of model/agent/job/holders.py.
HasCurrent(i) == w[i].round = latest /\ w[i].pc \notin {"parked", "copying"}
HasAny(i) == HasCurrent(i) \/ w[i].version # Fresh
MayTakeLastCopy(i) ==
    HasAny(i) /\ ~\E j \in members \ {i} : IF Mistake = "any state will do" THEN HasAny(j) ELSE HasCurrent(j)

\* An operator takes a member out of the job, and a standby with a new process takes its place.
Drain(i) ==
    /\ i \in members /\ (Mistake = "drains at once" \/ ~MayTakeLastCopy(i))
    /\ Becomes(i, "Drain", NewProcess(i))
    /\ Pay("drains")

Next ==
    \/ \E group \in SUBSET Workers \ {{}} : Begin(group)
    \/ Vote \/ Confirm \/ LoseStore
    \/ \E i \in Workers : Load(i) \/ Change(i) \/ Commit(i) \/ AfterStep(i) \/ Adopt(i)
    \/ \E i \in Workers : Park(i) \/ Crash(i) \/ GiveUp(i) \/ MakeRoom(i) \/ Drain(i)

Spec == Init /\ [][Next]_vars

-----------------------------------------------------------------------------
Training == {i \in members : w[i].round = latest /\ w[i].pc = "ready"}

\* Whenever the members of a round can take a step together, they hold the same state.
MembersAgree == Training = members => \A i, j \in members : w[i].state = w[j].state

\* Outside a commit and after_step, a worker uses or offers only a new state, or one that a vote allowed.
StateWasCommitted ==
    \A i \in Workers : w[i].pc \in {"ready", "voted"} \/ w[i].version # Fresh =>
        w[i].pc \in {"changing", "called"} \/ Len(w[i].state) = 1 \/ w[i].state \in committed

\* No member trains with an older state than any member has brought along.  So an old round overrides no later one.
LatestStateWins == \A i \in Training : Age(w[i].state) >= floor

\* A member that may take a step has the result of exactly one call of after_step for each commit.
AfterStepOnce ==
    \A i \in Training : HasAfterStep /\ ~w[i].mark.due =>
        /\ Len(w[i].state) % 2 = 1
        /\ \A k \in 2 .. Len(w[i].state) : IsCall(w[i].state[k]) = (k % 2 = 1)

\* The members lose the round's state only if its last holder crashes or doubts it, whatever has happened before.
LastCopyStays == loss \in {"", "Crash", "GiveUp"}

\* This must be violated: the last holder does give up its state.  It may be the one on which a drain has counted.
NeverGivenUp == loss # "GiveUp"

\* This must be violated: a worker does return with more steps than the later round has, and gives them up.
NeverOverruled == \A i \in Workers : w[i].pc = "copying" => Len(w[i].state) <= Len(w[i].plan.state)
=============================================================================
