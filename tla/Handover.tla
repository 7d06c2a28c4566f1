------------------------------ MODULE Handover ------------------------------
(***************************************************************************)
(* Workers that keep their process hand the training's state from one      *)
(* round to the next.  For Job.tla a parked worker is a stopped one, and   *)
(* this module takes from there only that a round begins with stopped      *)
(* workers, after some member has left the round before it.                *)
(*                                                                         *)
(* A state is the list of what has happened to it: first the negated       *)
(* number of the worker that built it, then the round of each commit.  A 0 *)
(* stands for a change that is half done.  Workers cannot compare states.  *)
(* They compare versions, and the invariants are about the states.         *)
(*                                                                         *)
(* A worker may lose its round or its process at any step.  So a vote can  *)
(* reach some members and not others, and a worker of an old round can     *)
(* still commit while a later round runs.                                  *)
(*                                                                         *)
(* Left out are the contents of a state and how it is copied, checkpoints, *)
(* time, and the guesses about work in the body of the training loop.  A   *)
(* plan is chosen as it is without after_step and prefer_furthest.         *)
(***************************************************************************)
EXTENDS Integers, Sequences

CONSTANTS
    N,              \* the number of workers
    Rounds,         \* how many rounds may begin
    Commits,        \* how many votes may succeed
    Crashes,        \* how often a worker may be replaced by a new process
    StoreLosses,    \* how often the job may count its rounds from 1 again
    Drains,         \* how often an operator may take a member out of the job
    Mistake         \* "" or a wrong design: "most steps", "no vote", "parks torn", "copies in place", "no token",
                    \* "keeps mixture", "drains at once" or "any state will do"

VARIABLES
    w,          \* each worker: what it does, its round, its state and version, and the plan of its round
    latest,     \* how many rounds have begun, which names the last one
    number,     \* the number that the job has given to that round
    members,    \* the workers with which it has begun
    floor,      \* the Age of the newest state that one of them has brought along
    committed,  \* the states that a vote has allowed
    left        \* what remains of the budget

vars == <<w, latest, number, members, floor, committed, left>>

Workers == 1 .. N
Fresh == [round |-> 0, commits |-> 0, token |-> 0, step |-> 0]
NoPlan == [round |-> 0, token |-> 0, version |-> Fresh, state |-> <<>>]
Parked(state, version) == [pc |-> "parked", round |-> 0, state |-> state, version |-> version, plan |-> NoPlan]
NewProcess(i) == Parked(<<-i>>, Fresh)

TypeOK ==
    /\ \A i \in Workers :
        /\ w[i].pc \in {"parked", "copying", "ready", "voted", "changing"}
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
    /\ committed = {}
    /\ left = [rounds |-> Rounds, commits |-> Commits, crashes |-> Crashes, store_losses |-> StoreLosses, drains |-> Drains]

Max(numbers) == CHOOSE n \in numbers : \A m \in numbers : n >= m
Pay(cost) == left[cost] > 0 /\ left' = [left EXCEPT ![cost] = @ - 1]

\* States are ordered by the round of their last commit, and then by their length.  All counts are below 10.
Age(state) == IF Len(state) = 1 THEN 0 ELSE 10 * state[Len(state)] + Len(state)

-----------------------------------------------------------------------------
\* The order of versions, and plan_handover of model/workers/handover.py.  A real token is random.  Here a later round
\* has a smaller one, so that no invariant holds because of their order.
Key(v) == (IF Mistake = "most steps" THEN 10000 * v.step ELSE 0) + 1000 * v.round + 100 * v.commits + 10 * v.token + v.step
Source(group) ==
    LET newest == {i \in group : \A j \in group : Key(w[i].version) >= Key(w[j].version)}
    IN CHOOSE i \in newest : \A j \in newest : i <= j
\* must_build_again: if nobody holds a committed state, each worker builds its own anew.
Brought(group, i) == IF w[Source(group)].version = Fresh /\ Mistake # "keeps mixture" THEN <<-i>> ELSE w[i].state
Plan(group) ==
    LET source == w[Source(group)]
    IN [round |-> Max({source.version.round + 1, number + 1}), token |-> IF Mistake = "no token" THEN 0 ELSE 9 - latest,
        version |-> source.version, state |-> Brought(group, Source(group))]
NeedsCopy(group, i) == i # Source(group) /\ (w[i].version = Fresh \/ w[i].version # Plan(group).version)

IsWhole == members # {} /\ \A i \in members : w[i].round = latest

\* Parked workers get a round, and tell each other their versions.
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
    /\ UNCHANGED committed

\* All members have come to their commit, so each has completed the collectives of this step.
Vote ==
    /\ IsWhole /\ \A i \in members : w[i].pc = "ready"
    /\ Pay("commits")
    /\ w' = [i \in Workers |-> IF i \in members THEN [w[i] EXCEPT !.pc = "voted"] ELSE w[i]]
    /\ committed' = committed \cup {Append(w[i].state, latest) : i \in members}
    /\ UNCHANGED <<latest, number, members, floor>>

\* The store is lost, and the next round has nobody who remembers the last number.
LoseStore ==
    /\ Pay("store_losses")
    /\ number' = 0
    /\ UNCHANGED <<w, latest, members, floor, committed>>

-----------------------------------------------------------------------------
Becomes(i, worker) == w' = [w EXCEPT ![i] = worker] /\ UNCHANGED <<latest, number, members, floor, committed>>

\* A worker has received all of the source's state, and loads it.
Load(i) ==
    /\ w[i].pc = "copying"
    /\ Becomes(i, [w[i] EXCEPT !.pc = "ready", !.state = w[i].plan.state, !.version = w[i].plan.version])
    /\ UNCHANGED left

\* It enters the block of its commit.  Without a vote, it would also do so with the result of an aborted collective.
Change(i) ==
    /\ w[i].pc = "voted" \/ (Mistake = "no vote" /\ w[i].pc = "ready" /\ ~(IsWhole /\ w[i].round = latest))
    /\ Becomes(i, [w[i] EXCEPT !.pc = "changing", !.state = Append(@, 0)])
    /\ UNCHANGED left

\* It comes to the end of that block.
Commit(i) ==
    LET old == w[i].version
        plan == w[i].plan
        new == [round |-> plan.round, commits |-> IF old.round = plan.round THEN old.commits + 1 ELSE 1,
                token |-> plan.token, step |-> old.step + 1]
    IN /\ w[i].pc = "changing"
       /\ Becomes(i, [w[i] EXCEPT !.pc = "ready", !.state[Len(w[i].state)] = w[i].round, !.version = new])
       /\ UNCHANGED left

\* A collective fails or the agent asks for it, and the worker leaves its round.  A receiver with nothing to lose
\* loads in place, and so is left with a mixture of two states.
Park(i) ==
    LET isHalfCopied == w[i].pc = "copying" /\ (w[i].version = Fresh \/ Mistake = "copies in place")
    IN /\ w[i].pc \in {"copying", "ready", "voted"} \/ (Mistake = "parks torn" /\ w[i].pc = "changing")
       /\ Becomes(i, Parked(IF isHalfCopied THEN <<w[i].state[1], 0>> ELSE w[i].state, w[i].version))
       /\ UNCHANGED left

\* It fails, hangs, does not park in time or is lost with its node.  A new process takes its place.
\* This is also a worker that discards its state, because that is not finite, its script wants the checkpoint back,
\* or its host has no room for a copy.  It leaves its round and claims Fresh, so it no longer counts as a holder.
Crash(i) == Becomes(i, NewProcess(i)) /\ Pay("crashes")

\* Who holds the state, as far as an agent can tell, and may_take_last_copy of model/job/holders.py.
HasCurrent(i) == w[i].round = latest /\ w[i].pc \in {"ready", "voted", "changing"}
HasAny(i) == HasCurrent(i) \/ w[i].version # Fresh
MayTakeLastCopy(i) ==
    HasAny(i) /\ ~\E j \in members \ {i} : IF Mistake = "any state will do" THEN HasAny(j) ELSE HasCurrent(j)

\* An operator takes a member out of the job, and a standby with a new process takes its place.
Drain(i) ==
    /\ i \in members /\ (Mistake = "drains at once" \/ ~MayTakeLastCopy(i))
    /\ Becomes(i, NewProcess(i))
    /\ Pay("drains")

Next ==
    \/ \E group \in SUBSET Workers \ {{}} : Begin(group)
    \/ Vote \/ LoseStore
    \/ \E i \in Workers : Load(i) \/ Change(i) \/ Commit(i) \/ Park(i) \/ Crash(i) \/ Drain(i)

Spec == Init /\ [][Next]_vars

-----------------------------------------------------------------------------
Training == {i \in members : w[i].round = latest /\ w[i].pc = "ready"}

\* Whenever the members of a round can take a step together, they hold the same state.
MembersAgree == Training = members => \A i, j \in members : w[i].state = w[j].state

\* Outside a commit, a worker trains with or offers only the state of a new process, or one that a vote allowed.
StateWasCommitted ==
    \A i \in Workers : w[i].pc \in {"ready", "voted"} \/ w[i].version # Fresh =>
        w[i].pc = "changing" \/ Len(w[i].state) = 1 \/ w[i].state \in committed

\* No member trains with an older state than any member has brought along.  So an old round overrides no later one.
LatestStateWins == \A i \in Training : Age(w[i].state) >= floor

\* Only a crash destroys the last copy: without one, a member holds the round's state or a later one, or is changing it.
LastCopyStays ==
    left.crashes = Crashes /\ members # {} => \E i \in members : w[i].pc = "changing" \/ Age(w[i].state) >= floor

\* This must be violated: a worker does return with more steps than the later round has, and gives them up.
NeverOverruled == \A i \in Workers : w[i].pc = "copying" => Len(w[i].state) <= Len(w[i].plan.state)
=============================================================================
