------------------------------- MODULE Calls -------------------------------
(***************************************************************************)
(* What the calls of one handler promise when they overlap, on any         *)
(* protocol.  Threads and signal handlers may call at any time:            *)
(*                                                                         *)
(*   "join"   next_rendezvous        "close"     set_closed                *)
(*   "poll"   num_nodes_waiting      "leave"     leave                     *)
(*   "ask"    is_closed              "shutdown"  shutdown                  *)
(*   "withdraw" is a departure after which the node may join again.        *)
(*                                                                         *)
(* An operation carries out each call, in steps of its own, and may fail.  *)
(* One machine decides when it starts, and what becomes of its result.     *)
(* Joins and departures take turns, and a departure interrupts the joins   *)
(* before it.  The other calls are questions, which run beside the turns.  *)
(* A question is asked again if a turn has begun or ended meanwhile.       *)
(*                                                                         *)
(* A caller may abandon its call at any moment, as after Ctrl-C.  It then  *)
(* waits for a withdrawal.  A fork may take over the machine's state.      *)
(*                                                                         *)
(* Left out are the protocols, all timeouts, and a lease that stays in the *)
(* store for its TTL because the request to end it has failed.             *)
(***************************************************************************)
EXTENDS Integers, Sequences

CONSTANTS
    N,          \* how many calls are made.  All of them may overlap
    Kinds,      \* the calls that the callers choose from
    Abandons,   \* how many calls may be abandoned
    Closes,     \* whether the peer may close the run: 0 or 1
    Regroups,   \* how many rounds the peer may form without this node
    Forks       \* how often the process may fork

VARIABLES
    m,          \* the machine: Calls in model/calls/machine.py
    c,          \* each call with its operation.  Call N + i is the withdrawal of call i
    made,       \* how many calls have been made
    run,        \* whether the run is closed, its latest round, and whether this node keeps a place in it
    node,       \* the state of the protocol's own machine, which all operations share
    left,       \* what is left of each budget
    hist        \* what the properties need to know of the earlier calls

vars == <<m, c, made, run, node, left, hist>>

\* The ids of the calls, and their kinds.
Ids == 1 .. 2 * N
Final == {"leave", "shutdown"}
Departures == Final \cup {"withdraw"}
Turns == Departures \cup {"join"}
ASSUME Kinds \subseteq Turns \cup {"poll", "ask", "close"}

\* A call is forgotten with its answer, unless that is a rank.  Its caller is "waiting", "ranked" or "gone".
\* pc is the next step of its operation, and round is the one that has admitted a join or that a question is about.
\* Only the properties read entitled, which says whether a join may return a rank, or a shutdown may close the run.
NoCall == [kind |-> "none", caller |-> "none", pc |-> "none", epoch |-> 0, found |-> "other", round |-> 0,
           interrupted |-> FALSE, entitled |-> FALSE]
Waiting(kind) == [NoCall EXCEPT !.kind = kind, !.caller = "waiting"]

\* Each turn is a call that has not been answered, and no round is later than the run's.
TypeOK ==
    /\ \A k \in DOMAIN m.turns : c[m.turns[k].id].kind = m.turns[k].kind
    /\ {node.round} \cup {c[i].round : i \in Ids} \subseteq 0 .. run.round

\* The machine of a new handler.  joined says whether the last join has succeeded.
Fresh == [turns |-> <<>>, interrupted |-> FALSE, epoch |-> 0, admitted |-> 0, seenClosed |-> FALSE,
          joined |-> "never", hasLeft |-> FALSE, shutDown |-> FALSE]

\* The run is open, and no call has been made.
Init ==
    /\ m = Fresh
    /\ c = [i \in Ids |-> NoCall]
    /\ made = 0
    /\ run = [closed |-> FALSE, round |-> 0, registered |-> FALSE]
    /\ node = [pc |-> "idle", round |-> 0]
    /\ left = [abandons |-> Abandons, closes |-> Closes, regroups |-> Regroups, forks |-> Forks]
    /\ hist = [new |-> TRUE, departing |-> FALSE, departed |-> FALSE, stray |-> FALSE]

-----------------------------------------------------------------------------
(* The machine.  For each event, it returns its next state and a set of effects. *)

\* A call as the machine knows it, and an effect on a call.
Named(kind, i) == [kind |-> kind, id |-> i]
Effect(what, call) == [what |-> what, id |-> call.id, found |-> "other"]

\* The elements of a sequence.
Range(seq) == {seq[k] : k \in DOMAIN seq}

\* The rules that CallsVariants.tla replaces.
IsNew(s) == s.joined = "never" /\ ~s.hasLeft
IsMember(s) == s.admitted # 0 /\ ~s.seenClosed
IsOld(call) == c[call.id].epoch # m.epoch
MayAdopt(call) == ~IsOld(call) /\ IsMember(m)
IsRefused == m.interrupted
HoldsPlace(call) == call.id = m.admitted
KeepsTurn(call) == call.kind \in Departures

\* The first turn begins, if there is one.  It ends the node's membership, and learns how it has found the node.
Begin(s, effects) ==
    IF s.turns = <<>> THEN <<s, effects>>
    ELSE LET found == IF IsMember(s) THEN "member" ELSE IF IsNew(s) THEN "new" ELSE "other"
         IN <<[s EXCEPT !.epoch = @ + 1, !.admitted = 0, !.seenClosed = FALSE],
              effects \cup {[Effect("start", Head(s.turns)) EXCEPT !.found = found]}>>

\* A call gets the last turn.
Queue(s, call, effects) ==
    LET queued == [s EXCEPT !.turns = Append(@, call)]
    IN IF s.turns = <<>> THEN Begin(queued, effects) ELSE <<queued, effects>>

\* A departure interrupts the join that runs, and refuses those that wait.
Depart(call) ==
    LET joins == {turn \in Range(m.turns) : turn.kind = "join"}
        running == {turn \in joins : turn = Head(m.turns)}
    IN Queue([m EXCEPT !.turns = SelectSeq(@, LAMBDA turn : turn \notin joins \ running),
                       !.interrupted = running # {},
                       !.hasLeft = @ \/ call.kind = "leave",
                       !.shutDown = @ \/ call.kind = "shutdown"],
             call, {Effect(IF turn \in running THEN "interrupt" ELSE "refuse", turn) : turn \in joins})

\* A call is made.  After leave, another node may have this one's rank, so a poll gets a fixed answer.
\* A leave has nothing to do once an earlier one has ended.
OnCall(call) ==
    IF call.kind = "leave" /\ m.hasLeft /\ \A turn \in Range(m.turns) : turn.kind # "leave"
    THEN <<m, {Effect("answer", call)}>>
    ELSE IF call.kind \in Departures THEN Depart(call)
    ELSE IF call.kind = "join" /\ ~m.hasLeft /\ ~m.shutDown THEN Queue([m EXCEPT !.joined = "no"], call, {})
    ELSE IF call.kind = "join" \/ (call.kind = "poll" /\ m.hasLeft) THEN <<m, {Effect("refuse", call)}>>
    ELSE <<m, {Effect("start", call)}>>

\* A call is abandoned.  Its withdrawal gets a turn if the call may leave the node in the run.
OnAbandon(call, withdrawal) ==
    LET k == IF call \in Range(m.turns) THEN CHOOSE n \in DOMAIN m.turns : m.turns[n] = call ELSE 0
    IN IF k = 1 \/ (k > 1 /\ KeepsTurn(call))
       THEN <<[m EXCEPT !.turns = SubSeq(@, 1, k) \o <<withdrawal>> \o SubSeq(@, k + 1, Len(@)),
                        !.interrupted = @ \/ call.kind = "join"],
              IF k = 1 THEN {Effect("interrupt", call)} ELSE {}>>
       ELSE IF HoldsPlace(call) THEN Queue(m, withdrawal, {})
       ELSE <<[m EXCEPT !.turns = SelectSeq(@, LAMBDA turn : turn # Named("join", call.id))],
              {Effect("interrupt", call), Effect("answer", withdrawal)}>>

\* The operation of a turn has ended.  A join that was interrupted raises, even if it has just been given a rank.
EndTurn(call, succeeded) ==
    LET s == IF call.kind = "shutdown" /\ succeeded /\ m.joined = "never" THEN [m EXCEPT !.joined = "no"]
             ELSE IF call.kind # "join" THEN m
             ELSE IF succeeded /\ ~IsRefused THEN [m EXCEPT !.joined = "yes", !.admitted = call.id]
             ELSE [m EXCEPT !.joined = "no"]
    IN Begin([s EXCEPT !.turns = Tail(@), !.interrupted = FALSE, !.epoch = @ + 1],
             {Effect(IF IsRefused THEN "refuse" ELSE "answer", call)})

\* The operation of a question has ended.  A member remembers a closed run, because that expires.
OnReply(call, sawClosed) ==
    IF sawClosed /\ MayAdopt(call)
    THEN <<[m EXCEPT !.seenClosed = TRUE], {Effect("adopt", call), Effect("answer", call)}>>
    ELSE IF IsOld(call) /\ call.kind # "close" THEN OnCall(call)
    ELSE <<m, {Effect("answer", call)}>>

-----------------------------------------------------------------------------
(* The callers and their operations *)

\* The first step of each operation.
FirstStep == [join |-> "register", poll |-> "look", ask |-> "look", close |-> "close",
              withdraw |-> "release", leave |-> "release", shutdown |-> "decide"]

\* A call after an effect on it.
Affected(it, e, epoch) ==
    IF e.what = "interrupt" THEN [it EXCEPT !.interrupted = it.kind = "join" /\ it.pc # "none"]
    ELSE IF e.what = "start" THEN [it EXCEPT !.pc = FirstStep[it.kind], !.epoch = epoch, !.round = 0,
                                             !.found = IF it.kind = "shutdown" THEN e.found ELSE @]
    ELSE IF e.what = "answer" /\ it.kind = "join" /\ it.caller = "waiting" /\ it.round > 0
    THEN [NoCall EXCEPT !.kind = "join", !.caller = "ranked", !.round = it.round, !.entitled = it.entitled]
    ELSE NoCall

\* The machine takes a step, and its effects are performed on these calls, this node and this history.
Perform(step, calls, state, past) ==
    LET Of(whats) == {e.id : e \in {any \in step[2] : any.what \in whats}}
        On(i) == {e \in step[2] : e.id = i /\ e.what # "adopt"}
    IN /\ m' = step[1]
       /\ c' = [i \in Ids |-> IF On(i) = {} THEN calls[i]
                              ELSE Affected(calls[i], CHOOSE e \in On(i) : TRUE, step[1].epoch)]
       /\ node' = IF Of({"adopt"}) = {} THEN state
                  ELSE [pc |-> "closed", round |-> calls[CHOOSE i \in Of({"adopt"}) : TRUE].round]
       /\ hist' = [past EXCEPT !.departed = @ \/ \E i \in Of({"answer", "refuse"}) : calls[i].kind \in Final,
                               !.stray = @ \/ \E i \in Of({"start", "answer", "refuse"}) :
                                                  calls[i].pc # "none" \/ calls[i].caller \notin {"waiting", "gone"}]

\* The joins and departures whose operations run.
RunningTurns == {i \in Ids : c[i].kind \in Turns /\ c[i].pc # "none"}

\* The next caller makes its call.  A departure takes the right to a rank from all joins that have not returned.
Call(kind) ==
    /\ made < N
    /\ made' = made + 1
    /\ LET mayJoin == kind = "join" /\ ~hist.departing
           mayClose == kind = "shutdown" /\ (hist.new \/ (node.pc = "member" /\ RunningTurns = {}))
           calls == [i \in Ids |-> IF i = made + 1 THEN [Waiting(kind) EXCEPT !.entitled = mayJoin \/ mayClose]
                                   ELSE IF kind \in Departures /\ c[i].kind = "join" /\ c[i].caller # "ranked"
                                   THEN [c[i] EXCEPT !.entitled = FALSE] ELSE c[i]]
           past == [hist EXCEPT !.new = @ /\ ~mayJoin /\ kind # "leave", !.departing = @ \/ kind \in Final]
       IN Perform(OnCall(Named(kind, made + 1)), calls, node, past)
    /\ UNCHANGED <<run, left>>

\* A caller posts that it has abandoned its call, which is then as given, and waits for the withdrawal.
Withdraw(i, kind, it) ==
    /\ c[N + i] = NoCall
    /\ Perform(OnAbandon(Named(kind, i), Named("withdraw", N + i)),
               [c EXCEPT ![i] = it, ![N + i] = Waiting("withdraw")], node, hist)
    /\ UNCHANGED <<made, run>>

\* A caller stops waiting, or loses the rank that it was about to return.
Abandon(i) ==
    /\ c[i].caller \in {"waiting", "ranked"} /\ left.abandons > 0
    /\ left' = [left EXCEPT !.abandons = @ - 1]
    /\ Withdraw(i, c[i].kind, IF c[i].caller = "waiting" THEN [c[i] EXCEPT !.caller = "gone"] ELSE NoCall)

\* A caller abandons a call that it has not posted yet, or that has been answered without a rank.
AbandonUnknown(i) == c[i] = NoCall /\ Withdraw(i, "join", NoCall) /\ UNCHANGED left

\* An operation goes from one step to the next.
Go(i, from, to, round) ==
    /\ c[i].pc = from
    /\ c' = [c EXCEPT ![i].pc = to, ![i].round = round]
    /\ UNCHANGED <<m, made, left, hist>>

\* A join leaves the node's round, and registers for the next one.
Register(i) ==
    /\ Go(i, "register", "wait", 0) /\ ~run.closed
    /\ run' = [run EXCEPT !.registered = TRUE]
    /\ node' = [node EXCEPT !.pc = "joining"]

\* The node and the peer complete a round.
Admit(i) ==
    /\ Go(i, "wait", "done", run.round + 1) /\ ~run.closed
    /\ run' = [run EXCEPT !.round = @ + 1]
    /\ node' = [pc |-> "member", round |-> run.round + 1]

\* A question takes the node's state, and then reads the run.  Only a member can notice that this is closed.
Look(i) == Go(i, "look", IF node.pc = "member" THEN "read" ELSE "done", node.round) /\ UNCHANGED <<run, node>>
Read(i) == Go(i, "read", IF run.closed THEN "noticed" ELSE "done", c[i].round) /\ UNCHANGED <<run, node>>

\* A shutdown closes the run for a new node, and for a member unless the peer has gone on without it.
Decide(i) ==
    /\ LET closes == c[i].found = "new" \/ (c[i].found = "member" /\ node.round = run.round)
       IN Go(i, "decide", IF closes THEN "close" ELSE "release", 0)
    /\ UNCHANGED <<run, node>>

\* The run is closed.  set_closed goes on as a question, so that a member remembers it.
Close(i) ==
    /\ Go(i, "close", IF c[i].kind = "close" THEN "look" ELSE "release", 0)
    /\ run' = [run EXCEPT !.closed = TRUE]
    /\ UNCHANGED node

\* A shutdown cannot close the run, and leaves all the same.
FailToClose(i) == c[i].kind = "shutdown" /\ Go(i, "close", "release", 0) /\ UNCHANGED <<run, node>>

\* A departure gives up the node's place.
Release(i) ==
    /\ Go(i, "release", "done", 0)
    /\ run' = [run EXCEPT !.registered = FALSE]
    /\ node' = [node EXCEPT !.pc = "idle"]

\* An operation tells the machine that it has ended, and leaves the node in this state.
End(i, succeeded, state) ==
    /\ LET call == Named(c[i].kind, i)
       IN Perform(IF call \in Range(m.turns) THEN EndTurn(call, succeeded) ELSE OnReply(call, c[i].pc = "noticed"),
                  [c EXCEPT ![i].pc = "none", ![i].round = IF succeeded THEN @ ELSE 0], state, hist)
    /\ UNCHANGED <<made, left>>

\* An operation has its result.
Finish(i) == c[i].pc \in {"done", "noticed"} /\ End(i, TRUE, node) /\ UNCHANGED run

\* An operation raises.  A join may do so at any step, and gives up the node's place first.
Fail(i) ==
    /\ IF c[i].kind = "join" THEN c[i].pc # "none" ELSE c[i].kind \notin Turns /\ c[i].pc \in {"close", "read"}
    /\ End(i, FALSE, IF c[i].kind = "join" THEN [node EXCEPT !.pc = "idle"] ELSE node)
    /\ run' = [run EXCEPT !.registered = @ /\ c[i].kind # "join"]

\* The peer closes the run.
PeerCloses ==
    /\ ~run.closed /\ left.closes > 0
    /\ run' = [run EXCEPT !.closed = TRUE]
    /\ left' = [left EXCEPT !.closes = @ - 1]
    /\ UNCHANGED <<m, c, made, node, hist>>

\* The peer forms a round without this node.
PeerRegroups ==
    /\ ~run.closed /\ left.regroups > 0
    /\ run' = [run EXCEPT !.round = @ + 1]
    /\ left' = [left EXCEPT !.regroups = @ - 1]
    /\ UNCHANGED <<m, c, made, node, hist>>

\* The process forks, and the behaviour follows the child.  The calls and the place in the run stay with the parent.
Fork ==
    /\ left.forks > 0
    /\ left' = [left EXCEPT !.forks = @ - 1]
    /\ m' = [Fresh EXCEPT !.joined = m.joined, !.hasLeft = m.hasLeft, !.shutDown = m.shutDown]
    /\ c' = [i \in Ids |-> NoCall]
    /\ run' = [run EXCEPT !.registered = FALSE]
    /\ node' = [node EXCEPT !.pc = "idle"]
    /\ UNCHANGED <<made, hist>>

\* Any caller, any operation or the peer takes a step.
Next ==
    \/ \E kind \in Kinds : Call(kind)
    \/ \E i \in 1 .. N : Abandon(i) \/ AbandonUnknown(i)
    \/ \E i \in Ids : \/ Register(i) \/ Admit(i) \/ Look(i) \/ Read(i) \/ Decide(i) \/ Close(i) \/ FailToClose(i)
                      \/ Release(i) \/ Finish(i) \/ Fail(i)
    \/ PeerCloses \/ PeerRegroups \/ Fork

\* No state recurs, so each behaviour ends.  With NoCallIsStuck, each call therefore gets its answer.
Spec == Init /\ [][Next]_vars

-----------------------------------------------------------------------------
(* What must hold (spec/calls.py) *)

\* The joins that have returned a rank.
Ranked == {i \in Ids : c[i].caller = "ranked"}

\* At most one join or departure runs.
OneTurn == \A i \in RunningTurns : RunningTurns = {i}

\* No call is answered or started after its answer, or while its operation runs.
AnsweredOnce == ~hist.stray

\* A caller waits only for its operation or for a turn that runs, and a departure only for an interrupted join.
NoCallIsStuck ==
    \A i \in Ids : c[i].caller = "waiting" /\ c[i].pc = "none" =>
        /\ c[i].kind \in Turns /\ RunningTurns # {}
        /\ \A j \in RunningTurns : c[i].kind # "join" /\ c[j].kind = "join" => c[j].interrupted

\* A shutdown closes the run only if it was called on a member, or on a node that has neither joined nor left.
NewcomerDoesNotClose == \A i \in Ids : c[i].kind = "shutdown" /\ c[i].pc = "close" => c[i].entitled

\* A join returns no rank if a departure was called during it, or leave or shutdown before it.
NoRankAfterDeparture == \A i \in Ranked : c[i].entitled

\* Once leave or shutdown has returned, the node is never registered.
DepartureIsFinal == hist.departed => ~run.registered

\* The node is registered only while a caller has its rank, or waits for a join, a departure or a withdrawal.
NoUnusedMember ==
    run.registered => \/ \E i \in Ranked : c[i].round = node.round
                      \/ \E i \in Ids : c[i].caller = "waiting" /\ c[i].kind \in Turns

\* From its admission until its join ends, the node is a member of that round.
RankIsKept == \A i \in Ids : c[i].kind = "join" /\ c[i].pc = "done" => node = [pc |-> "member", round |-> c[i].round]

\* The node never goes back behind a round in which a join has returned a rank.
RoundIsKept == \A i \in Ranked : c[i].round <= node.round

\* No poll answers about an older round than a join that has returned.  After leave, its answer is fixed.
PollIsCurrent ==
    [][\A i \in Ids : c[i].kind = "poll" /\ c[i].caller = "waiting" /\ ~m.hasLeft /\ Finish(i) /\ c'[i] = NoCall
                          => \A j \in Ranked : c[j].round <= c[i].round]_vars

\* This must be violated: a join, a poll and a shutdown are in progress at once.
NeverThreeOverlap == \E kind \in {"join", "poll", "shutdown"} : \A i \in Ids : c[i].caller = "waiting" => c[i].kind # kind
=============================================================================
