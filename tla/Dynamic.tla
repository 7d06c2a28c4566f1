------------------------------ MODULE Dynamic ------------------------------
(***************************************************************************)
(* The dynamic rendezvous: one shared document that every node writes by   *)
(* compare-and-set, heartbeats, and a small store for each round.          *)
(*                                                                         *)
(* Twin of model/dynamic/ and spec/dynamic.py: sections, actions and       *)
(* operators bear their names, and the state graphs are compared, edge by  *)
(* edge.  PyTorch's own handler is in DynamicPyTorch; DynamicVariants has  *)
(* what stands in for a rule that is taken away.                           *)
(*                                                                         *)
(* d is a document, v a view, s a store, x a node, i its slot.             *)
(***************************************************************************)
EXTENDS Integers, Sequences, FiniteSets

CONSTANTS
    N, Min, Max,        \* nodes, bounds of the world size
    Host,               \* the slot whose process serves the store, or {}
    Theirs,             \* slots of plain nodes, which run PyTorch's handler
    Others, OtherMin, OtherMax,
                        \* slots of nodes that were started with other bounds
    Crashes, Restarts, Pauses, Rejoins, Finishes, Failures, LostReplies, Deadlines, LostRuns, Hangs
                        \* how many of each fault and free choice

VARIABLES
    store,              \* the document, the stores of the rounds, whose heartbeats have stopped, whether it is away
    w,                  \* the nodes, by slot
    left,               \* how many of each fault and free choice may still happen
    hist                \* what requirements on the past need

vars == <<store, w, left, hist>>

Slots == 0 .. (N - 1)
None == <<>>
Elements(list) == {list[k] : k \in DOMAIN list}

\* A node's name is <<slot, number of its process>>.
Before(a, b) == a[1] < b[1] \/ (a[1] = b[1] /\ a[2] < b[2])
IsPlain(id) == id[1] \in Theirs
MinOf(id) == IF id[1] \in Others THEN OtherMin ELSE Min
MaxOf(id) == IF id[1] \in Others THEN OtherMax ELSE Max

-----------------------------------------------------------------------------
(* The document (document.py).  A participant is <<node, rank>>; ranks count once the round is complete. *)

Nothing == [round |-> 0, complete |-> FALSE, last_call |-> FALSE, closed |-> FALSE, participants |-> {},
            waiting |-> {}, spares |-> {}, beating |-> {}, size |-> 0, outcome |-> "", bounds |-> None]

Inside(d) == {p[1] : p \in d.participants}
Count(d) == Cardinality(d.participants)
RankOf(d, id) == (CHOOSE p \in d.participants : p[1] = id)[2]
ByRank(d) ==
    LET UpTo(p) == {q \in d.participants : q[2] < p[2] \/ (q[2] = p[2] /\ ~Before(p[1], q[1]))}
    IN  [k \in 1 .. Count(d) |-> (CHOOSE p \in d.participants : Cardinality(UpTo(p)) = k)[1]]

\* A complete round goes on with the others, until it has none.
Without(d, gone, low) ==
    LET stay == {p \in d.participants : p[1] \notin gone}
        after == [d EXCEPT !.participants = stay, !.waiting = @ \ gone, !.spares = @ \ gone, !.beating = @ \ gone,
                           !.last_call = @ /\ Cardinality(stay) >= low]
    IN  IF gone \cap d.beating = {} THEN d
        ELSE IF d.complete /\ stay = {} THEN [after EXCEPT !.round = @ + 1, !.complete = FALSE, !.size = 0]
        ELSE after

Joined(d, id) ==
    [d EXCEPT !.participants = @ \cup {<<id, 0>>}, !.waiting = @ \ {id}, !.spares = @ \ {id}, !.beating = @ \cup {id},
              !.last_call = @ \/ Count(d) + 1 = MinOf(id)]

Completed(d, size) ==
    [d EXCEPT !.complete = TRUE, !.last_call = FALSE, !.size = size,
              !.participants = {<<id, Cardinality({other \in Inside(d) : Before(other, id)})>> : id \in Inside(d)}]

Asked(d, id) == [d EXCEPT !.waiting = @ \cup {id}, !.spares = @ \ {id}, !.beating = @ \cup {id}]
Spared(d, ids) == [d EXCEPT !.waiting = @ \ ids, !.spares = @ \cup ids, !.beating = @ \cup ids]
Closed(d, outcome) == [d EXCEPT !.closed = TRUE, !.outcome = outcome]

-----------------------------------------------------------------------------
(* The store (store.py).  An address is <<the node that serves it, the round that it was made for>>. *)

Empty == [document |-> Nothing, rounds |-> {}, silent |-> {}, away |-> ""]

OfRound(s, n) ==
    IF \E r \in s.rounds : r.number = n THEN CHOOSE r \in s.rounds : r.number = n
    ELSE [number |-> n, confirmed |-> {}, address |-> None, here |-> {}, numbered |-> FALSE, done |-> {}]

WithRound(s, r) == [s EXCEPT !.rounds = {other \in @ : other.number # r.number} \cup {r}]

\* Each node finds out by its own clock who is lost, so two may see it at different moments.  That includes a run in which
\* only a leader reads the heartbeats (heartbeats.py): the views of the others have nobody as lost.
View(d, lost) == [document |-> d, lost |-> lost]
NoView == View([Nothing EXCEPT !.round = -1], {})
Views(s, x) == {View(s.document, lost \cup (x.seen.lost \cap s.silent)) : lost \in SUBSET (s.silent \ {x.id})}

Await(seen) == [what |-> "await", seen |-> seen]
Swap(seen, d) == [what |-> "swap", seen |-> seen, document |-> d]
Writes == {"swap", "confirm", "publish"}

IsFound(s, r) ==
    CASE r.what = "gather" -> r.ranks \subseteq OfRound(s, r.round).confirmed
      [] r.what = "find" -> OfRound(s, r.round).address # None
      [] OTHER -> FALSE

CanAnswer(s, r, v) ==
    CASE r.what = "await" -> r.seen # v
      [] r.what \in Writes -> TRUE
      [] OTHER -> r.seen \in {NoView, v} => IsFound(s, r)

Apply(s, r) ==
    CASE r.what = "swap" /\ r.seen = s.document -> [s EXCEPT !.document = r.document, !.silent = @ \cap r.document.beating]
      [] r.what = "confirm" -> WithRound(s, [OfRound(s, r.round) EXCEPT !.confirmed = @ \cup {r.rank}])
      [] r.what = "publish" -> WithRound(s, [OfRound(s, r.round) EXCEPT !.address = r.address])
      [] OTHER -> s

\* s: the store after the request.
Reply(s, r, v) ==
    [view |-> View(s.document, v.lost \cap s.document.beating), found |-> IsFound(s, r),
     address |-> IF r.what = "find" THEN OfRound(s, r.round).address ELSE None]

-----------------------------------------------------------------------------
(* The rules (class Rules of worker.py).  Without any one of them a property fails. *)

IsBroken(x, d) ==
    \/ ~d.complete \/ d.round # x.version \/ ~(Elements(x.roster) \subseteq Inside(d))
    \/ 0 < Len(x.roster) /\ Len(x.roster) < Count(d)     \* after a loss of the store, a batch has named it again

\* Only nodes with the same bounds meet.  Plain nodes do not say theirs.
BoundsAgreed(x, d) == d.bounds \in {None, <<MinOf(x.id), MaxOf(x.id)>>} \/ \A id \in d.beating \ {x.id} : IsPlain(id)

\* Nobody takes a place in a round that has lost a participant since it was completed.  Plain nodes write no size.
Roster(x, d) ==
    IF d.size > 0 THEN Count(d) = d.size
    ELSE Count(d) >= MinOf(x.id) /\ \A p \in d.participants : p[2] < Count(d)

\* Rank 0 gives its round an address once these ranks have seen it complete.
Confirmed(x) == {rank \in 1 .. (Len(x.roster) - 1) : ~IsPlain(x.roster[rank + 1])}

\* The address that a member takes along into the next round.
AddressPerRound(x) == None

\* Nobody waits for the others of a round that is broken.
Watch(x, d) == IsBroken(x, d)

\* The members of a broken round meet again.
TellLoss(x, d) == IsBroken(x, d)

\* So does a member whose exchange of ranks was broken off.
LetGo(x) == [x EXCEPT !.then = "wait"]

\* For how many others the members meet again: only if there is room.
Spares(x, d) == IF Count(d) < MaxOf(x.id) THEN Cardinality(d.waiting) ELSE 0

\* No last call is waited out when everybody who can come is in.
AllExpected(x, d) == x.expected # {} /\ x.expected \subseteq Inside(d) /\ d.waiting \cup d.spares = {}

\* Who gives up closes nothing.
Leaves(x) == x

-----------------------------------------------------------------------------
(* A node (worker.py): which request it wants next, and what a reply makes of it. *)

At(id, pc, seen) == [id |-> id, pc |-> pc, seen |-> seen, version |-> -1, rank |-> -1, world |-> 0, roster |-> None,
                     expected |-> {}, address |-> None, then |-> "", outcome |-> ""]

Fresh(id) == At(id, "wait", NoView)
Withdrawing(x, v, then) == [At(x.id, "withdraw", v) EXCEPT !.then = then]
SawClosed(x, d) == [At(x.id, "closed", NoView) EXCEPT !.outcome = d.outcome]
Placed(x, d) == [x EXCEPT !.version = d.round, !.rank = RankOf(d, x.id), !.world = Count(d), !.roster = ByRank(d)]

\* Whoever writes next removes the lost.
WithoutLost(x, v) == Without(v.document, v.lost \ {x.id}, MinOf(x.id))
WithoutMe(x, d) == Without(d, {x.id}, MinOf(x.id))

\* The document that names the node: it takes part, or waits to be let in, or waits behind a full round.
WithNode(x, now) ==
    LET d == IF x.id \in now.beating THEN now ELSE [now EXCEPT !.bounds = <<MinOf(x.id), MaxOf(x.id)>>]
    IN  IF x.id \in Inside(d) THEN d
        ELSE IF d.complete THEN (IF Count(d) < MaxOf(x.id) THEN Asked(d, x.id) ELSE Spared(d, {x.id}))
        ELSE IF Count(d) + 1 = MaxOf(x.id) THEN Completed(Joined(d, x.id), MaxOf(x.id))
        ELSE Joined(d, x.id)

\* Whom it expects in the next round.  Nodes of ours ask as they leave; plain ones are away for a moment.
ExpectedNodes(x, members) == {x.id} \cup {id \in members : IsPlain(id)}

MeetingAgain(x) ==
    [Fresh(x.id) EXCEPT !.version = x.version, !.expected = ExpectedNodes(x, Elements(x.roster)), !.address = AddressPerRound(x)]

\* On the way into a round.
DecideJoinStep(x, v) ==
    LET d == WithoutLost(x, v)
        here == [At(x.id, "wait", v) EXCEPT !.version = IF d.complete THEN x.version ELSE -1,
                                            !.expected = x.expected \ v.lost, !.address = x.address]
    IN  IF d.closed THEN SawClosed(x, d)
        ELSE IF ~BoundsAgreed(x, d) THEN At(x.id, "foreign", v)
        ELSE IF d.complete /\ x.id \in Inside(d) THEN
            IF d.round # x.version /\ Roster(x, d)
            THEN [Placed(here, d) EXCEPT !.pc = IF RankOf(d, x.id) = 0 THEN "gather" ELSE "confirm", !.expected = {}]
            ELSE [here EXCEPT !.pc = "leave", !.expected = ExpectedNodes(x, @ \cup Inside(d))]
        ELSE IF WithNode(x, d) # v.document THEN [here EXCEPT !.pc = "enter"]
        ELSE IF ~d.complete /\ Count(d) >= MinOf(x.id) /\ AllExpected(here, d) THEN [here EXCEPT !.pc = "complete"]
        ELSE here

\* Rank 0 has gathered all, or a node has found the address: but only in a round that is whole.
OnRoundKeys(x, reply) ==
    LET d == WithoutLost(x, reply.view)
    IN  IF d.closed THEN SawClosed(x, d)
        ELSE IF Watch(x, d) THEN DecideJoinStep(MeetingAgain(x), reply.view)
        ELSE IF ~reply.found THEN [x EXCEPT !.seen = reply.view]
        ELSE IF x.pc = "gather" THEN [x EXCEPT !.pc = "publish"]
        ELSE [x EXCEPT !.pc = "member", !.seen = NoView, !.address = reply.address]

\* A run is closed once, but for a failure.  A member has no say in a job that goes on without it.
Closing(x, v) ==
    LET d == WithoutLost(x, v)
    IN  IF d.closed /\ (x.outcome = "failed" => d.outcome = "failed") THEN SawClosed(x, d)
        ELSE IF ~d.closed /\ x.roster # None /\ IsBroken(x, d) /\ Cardinality(d.beating \ {x.id}) >= MinOf(x.id)
             THEN Withdrawing(x, v, "overruled")
        ELSE [x EXCEPT !.seen = v]

Want(x) ==
    LET d == WithoutLost(x, x.seen)
    IN  IF x.pc \in {"wait", "foreign"} \/ x.seen = NoView THEN Await(x.seen)
        ELSE CASE x.pc = "enter" -> Swap(x.seen.document, WithNode(x, d))
               [] x.pc = "leave" -> Swap(x.seen.document, WithNode(x, WithoutMe(x, d)))
               [] x.pc = "complete" -> Swap(x.seen.document, Completed(d, Count(d)))
               [] x.pc = "withdraw" -> Swap(x.seen.document, WithoutMe(x, d))
               [] x.pc = "close" -> Swap(x.seen.document, Closed(d, x.outcome))
               [] x.pc = "confirm" -> [what |-> "confirm", round |-> x.version, rank |-> x.rank]
               [] x.pc = "gather" -> [what |-> "gather", round |-> x.version, ranks |-> Confirmed(x), seen |-> x.seen]
               [] x.pc = "publish" -> [what |-> "publish", round |-> x.version, address |-> x.address]
               [] x.pc = "find" -> [what |-> "find", round |-> x.version, seen |-> x.seen]

Step(x, reply) ==
    CASE x.pc \in {"confirm", "publish"} -> [x EXCEPT !.pc = "find"]
      [] x.pc \in {"gather", "find"} -> OnRoundKeys(x, reply)
      [] x.pc = "close" -> Closing(x, reply.view)
      [] x.pc = "withdraw" ->
            IF x.id \in reply.view.document.beating THEN [x EXCEPT !.seen = reply.view] ELSE At(x.id, x.then, NoView)
      [] OTHER -> DecideJoinStep(x, reply.view)

\* What the clock and the agent do to a node.

Addressed(x) == IF x.pc = "publish" /\ x.address = None THEN [x EXCEPT !.address = <<x.id, x.version>>] ELSE x

InLastCall(x, d) == ~d.complete /\ d.last_call /\ x.id \in Inside(d)
OwnsLastCall(x) == x.pc = "wait" /\ InLastCall(x, x.seen.document) /\ Count(x.seen.document) >= MinOf(x.id)

\* Nodes with other bounds may be dead; a plain rank 0 may keep an earlier address, and publish none.
AwaitsOthers(x) == IF x.pc = "find" THEN IsPlain(x.roster[1]) ELSE x.pc = "foreign"
GivingUp(x, then) == IF x.pc = "foreign" THEN [x EXCEPT !.pc = "mismatch"] ELSE Withdrawing(x, x.seen, then)

Deadline(x) == IF x.pc = "withdraw" THEN At(x.id, x.then, NoView) ELSE GivingUp(x, "timed_out")
IsLeaving(x) == x.pc \in {"withdraw", "close"}

Reenter(x) == IF x.pc = "member" THEN MeetingAgain(x) ELSE Fresh(x.id)

StartClosing(x, outcome) ==
    [At(x.id, "close", NoView) EXCEPT !.version = x.version, !.outcome = outcome,
                                      !.roster = IF outcome = "" THEN None ELSE x.roster]

\* What a member makes of a view.

MayFinish(x, d) == d.closed /\ d.outcome # "failed" /\ d.round = x.version /\ x.id \in Inside(d)

\* num_nodes_waiting: more than 0 tells the agent to meet again.
MembershipStatus(x, v) ==
    LET d == v.document
    IN  IF d.outcome = "failed" \/ x.then = "wait" THEN 1
        ELSE IF x.pc = "closed" \/ MayFinish(x, d) THEN 0
        ELSE IF d.closed \/ TellLoss(x, d) THEN 1
        ELSE Spares(x, d)

ShouldAbortWait(x, v) == x.then = "wait" \/ IF v.document.closed THEN ~MayFinish(x, v.document) ELSE Watch(x, v.document)

\* The document as a member owes it to the others: without the lost, and who waits behind a full round is a spare.
Upkeep(x, v) ==
    LET d == WithoutLost(x, v)
    IN  IF d.closed THEN v.document ELSE IF d.complete /\ Spares(x, d) = 0 THEN Spared(d, d.waiting) ELSE d

-----------------------------------------------------------------------------
(* Steps (system.py).  A node's step is atomic at its request. *)

Lines == {"wait", "foreign", "enter", "leave", "complete", "confirm", "gather", "publish", "find", "withdraw", "close"}
Returned == {"exchange", "member", "barrier"}     \* the handler has returned
Ended == {"closed", "overruled", "timed_out", "mismatch", "failed", "crashed"}

Runs(i) == w[i].pc \notin Ended /\ w[i].id \notin store.silent
Reaches(i) == Runs(i) /\ store.away = ""
FullView(x) == View(store.document, store.silent \ {x.id})
Told(x) == MembershipStatus(x, FullView(x)) > 0
Silenced(id) == [store EXCEPT !.silent = (@ \cup {id}) \cap store.document.beating]

Remember(s) ==
    LET d == store.document
        completed == s.document.complete /\ (d.complete => d.round # s.document.round)
        published == {r \in s.rounds : r.address # OfRound(store, r.number).address}
        Lacks(r) == r.number = d.round /\ \E p \in d.participants : p[2] \notin r.confirmed \cup {0} /\ ~IsPlain(p[1])
    IN  [unconfirmed |-> hist.unconfirmed \/ \E r \in published : ~IsPlain(r.address[1]) /\ Lacks(r),
         reopened |-> hist.reopened \/ (d.closed /\ s.document # Nothing /\ (completed \/ ~s.document.closed)),
         stray |-> hist.stray \/ \E r \in published : r.address[1] \notin d.beating]

Pay(cost) == left[cost] > 0 /\ left' = [left EXCEPT ![cost] = @ - 1]
Free == UNCHANGED left
Move(i, s, x) == store' = s /\ w' = [w EXCEPT ![i] = x] /\ hist' = Remember(store')
Happen(s) == store' = s /\ UNCHANGED <<w, hist>>

\* When the handler returns, the agent says how many workers it has, and waits for their ranks.
Arrive(i, s, x) ==
    IF x.pc # "member" THEN Move(i, s, x)
    ELSE Move(i, WithRound(s, [OfRound(s, x.version) EXCEPT !.here = @ \cup {x.rank}]), [x EXCEPT !.pc = "exchange"])

\* (TLC computes what \E binds once, and what LET names each time.)
Perform(i) ==
    /\ Reaches(i) /\ Free
    /\ \E x \in {Addressed(w[i])} : \E r \in {Want(x)}, v \in Views(store, x) :
          /\ CanAnswer(store, r, v)
          /\ \E s \in {Apply(store, r)} : \E after \in {Step(x, Reply(s, r, v))} : Arrive(i, s, after)

IsAt(i, pc) == w[i].pc = pc /\ i \notin Theirs

Wait(i) == IsAt(i, "wait") /\ Perform(i)
AwaitOthers(i) == IsAt(i, "foreign") /\ Perform(i)
Enter(i) == IsAt(i, "enter") /\ Perform(i)
Leave(i) == IsAt(i, "leave") /\ Perform(i)
Complete(i) == IsAt(i, "complete") /\ Perform(i)
Confirm(i) == IsAt(i, "confirm") /\ Perform(i)
Gather(i) == IsAt(i, "gather") /\ Perform(i)
Publish(i) == IsAt(i, "publish") /\ Perform(i)
Find(i) == IsAt(i, "find") /\ Perform(i)
Withdraw(i) == IsAt(i, "withdraw") /\ Perform(i)
Close(i) == IsAt(i, "close") /\ Perform(i)
PlainRequest(i) == i \in {}    \* see DynamicPyTorch

LastCallOver(i) == Runs(i) /\ OwnsLastCall(w[i]) /\ Free /\ Move(i, store, [w[i] EXCEPT !.pc = "complete"])
OthersStay(i) == Runs(i) /\ i \notin Theirs /\ AwaitsOthers(w[i]) /\ Free /\ Move(i, store, GivingUp(w[i], "mismatch"))

Tend(i) ==
    /\ w[i].pc \in Returned /\ Reaches(i) /\ Free
    /\ \E d \in {Upkeep(w[i], FullView(w[i]))} \ {store.document} : Move(i, Apply(store, Swap(store.document, d)), w[i])

SeeClosed(i) ==
    IsAt(i, "member") /\ Reaches(i) /\ MayFinish(w[i], store.document) /\ Free /\ Move(i, store, [w[i] EXCEPT !.pc = "closed"])

CloseForAll(i) == i \notin Theirs /\ Leaves(w[i]) # w[i] /\ Free /\ Move(i, store, Leaves(w[i]))

\* torchrun's agent (agent.py): it exchanges ranks, runs its workers, and waits at a barrier for the others' end.

RoundOf(i) == OfRound(store, w[i].version)

AllCame(i) ==
    /\ store.away = ""
    /\ IF w[i].pc = "barrier" THEN Cardinality(RoundOf(i).done) >= w[i].world
       ELSE IF w[i].rank = 0 THEN 0 .. (w[i].world - 1) \subseteq RoundOf(i).here
       ELSE RoundOf(i).numbered

StartWorkers(i) ==
    /\ w[i].pc = "exchange" /\ Runs(i) /\ AllCame(i) /\ Free
    /\ Move(i, WithRound(store, [RoundOf(i) EXCEPT !.numbered = TRUE]), [w[i] EXCEPT !.pc = "member"])

Finish(i) ==
    /\ w[i].pc = "member" /\ Reaches(i) /\ Pay("finishes")
    /\ Move(i, WithRound(store, [RoundOf(i) EXCEPT !.done = @ \cup {w[i].rank}]), [w[i] EXCEPT !.pc = "barrier"])

End(i) == w[i].pc = "barrier" /\ Runs(i) /\ AllCame(i) /\ Free /\ Move(i, store, StartClosing(w[i], "succeeded"))

\* The store that our handler hands out ends a wait that is in vain.
BreakOff(i) ==
    /\ w[i].pc \in {"exchange", "barrier"} /\ i \notin Theirs /\ Runs(i) /\ ~AllCame(i) /\ Free
    /\ ~ShouldAbortWait(w[i], FullView(w[i])) => store.away # ""
    /\ Move(i, store, IF w[i].pc = "barrier" THEN StartClosing(w[i], "succeeded") ELSE LetGo([w[i] EXCEPT !.pc = "member"]))

\* Its workers have failed, or it is told to meet again, or it tries again after its time was up.
Rejoin(i) == ((w[i].pc = "member" /\ Runs(i)) \/ IsAt(i, "timed_out")) /\ Pay("rejoins") /\ Move(i, store, Reenter(w[i]))

FailForGood(i) == w[i].pc = "member" /\ Runs(i) /\ Pay("failures") /\ Move(i, store, StartClosing(w[i], "failed"))

\* Faults.

\* The write is carried out, and the node will repeat it.
LoseReply(i) ==
    /\ Pay("lost_replies") /\ Reaches(i) /\ w[i].pc \notin Returned
    /\ LET x == Addressed(w[i]) IN Want(x).what \in Writes /\ Move(i, Apply(store, Want(x)), x)

GiveUp(i) ==
    Runs(i) /\ \E x \in {Deadline(w[i])} \ {w[i]} : Move(i, IF x.pc \in Ended THEN Silenced(x.id) ELSE store, x)

TimeOut(i) == Pay("deadlines") /\ GiveUp(i)

\* The store ends with the process of its host, and comes back empty.
Crash(i) ==
    /\ Pay("crashes")
    /\ Runs(i) \/ (i \in Host /\ w[i].pc \in Ended \ {"crashed"})
    /\ Move(i, IF i \in Host THEN [Empty EXCEPT !.away = "gone"] ELSE Silenced(w[i].id), At(w[i].id, "crashed", NoView))

Restart(i) ==
    w[i].pc = "crashed" /\ Pay("restarts") /\ Move(i, IF i \in Host THEN Empty ELSE store, Fresh(<<i, w[i].id[2] + 1>>))

Pause(i) == Pay("pauses") /\ Reaches(i) /\ w[i].id \in store.document.beating /\ Happen(Silenced(w[i].id))
Resume(i) == w[i].pc \notin Ended /\ ~Runs(i) /\ Free /\ Happen([store EXCEPT !.silent = @ \ {w[i].id}])

LoseRun == Pay("lost_runs") /\ store.away = "" /\ store # Empty /\ Happen(Empty)
Hang == Pay("hangs") /\ store.away = "" /\ Happen([store EXCEPT !.away = "hung"])
AnswerAgain == store.away = "hung" /\ Free /\ Happen([store EXCEPT !.away = ""])

-----------------------------------------------------------------------------
Init ==
    /\ store = Empty
    /\ w = [i \in Slots |-> Fresh(<<i, 0>>)]
    /\ left = [crashes |-> Crashes, restarts |-> Restarts, pauses |-> Pauses, rejoins |-> Rejoins, finishes |-> Finishes,
               failures |-> Failures, lost_replies |-> LostReplies, deadlines |-> Deadlines, lost_runs |-> LostRuns,
               hangs |-> Hangs]
    /\ hist = [unconfirmed |-> FALSE, reopened |-> FALSE, stray |-> FALSE]

Progress(i) ==
    \/ Wait(i)
    \/ AwaitOthers(i)
    \/ Enter(i)
    \/ Leave(i)
    \/ Complete(i)
    \/ Confirm(i)
    \/ Gather(i)
    \/ Publish(i)
    \/ Find(i)
    \/ Withdraw(i)
    \/ Close(i)
    \/ PlainRequest(i)
    \/ Tend(i)
    \/ SeeClosed(i)
    \/ CloseForAll(i)
    \/ StartWorkers(i)
    \/ End(i)
    \/ BreakOff(i)
    \/ Resume(i)

Mishap(i) ==
    \/ Finish(i)
    \/ Rejoin(i)
    \/ FailForGood(i)
    \/ LoseReply(i)
    \/ TimeOut(i)
    \/ Crash(i)
    \/ Restart(i)
    \/ Pause(i)

Next ==
    \/ \E i \in Slots : Progress(i)
    \/ \E i \in Slots : LastCallOver(i)
    \/ \E i \in Slots : OthersStay(i)
    \/ \E i \in Slots : Mishap(i)
    \/ LoseRun
    \/ Hang
    \/ AnswerAgain

Spec == Init /\ [][Next]_vars

-----------------------------------------------------------------------------
(* What must hold (spec/dynamic.py).  In a mixed group, only the nodes of ours are judged. *)

Judged == IF Theirs = Slots THEN Slots ELSE Slots \ Theirs
AllMembers == {i \in Slots : w[i].pc \in Returned}
Members == AllMembers \cap Judged

\* The store has forgotten everything, so rounds are counted anew: their numbers no longer tell them apart.
Lost == left.lost_runs < LostRuns \/ \E i \in Host : w[i].pc = "crashed" \/ w[i].id[2] > 0

\* And a rank 0 that it does not know has published an address.
Strayed == Lost /\ hist.stray

Ranked == {i \in Slots : w[i].pc \in {"confirm", "gather", "publish", "find"} \cup Returned}

InOneRound(i, j) == w[j].version = w[i].version /\ (Lost => \A k \in {i, j} : ~IsBroken(w[k], store.document))

Peers(i) == {j \in AllMembers \ {i} : InOneRound(i, j)}

Worlds(slots) == {<<w[i].version, w[i].roster>> : i \in slots}

TypeOK ==
    /\ LET d == store.document IN d.beating = Inside(d) \cup d.waiting \cup d.spares
    /\ \A i \in Slots \ Theirs : w[i].pc \in Lines \cup Returned \cup (Ended \ {"failed"})

RankUnique == \A i \in Ranked \cap Judged : \A j \in Ranked \ {i} : InOneRound(i, j) => w[i].rank # w[j].rank

RanksDense == \A i \in Members : w[i].rank \in 0 .. (w[i].world - 1)

WorldAgree == \A i \in Members : \A j \in Peers(i) : w[i].world = w[j].world

WorldBounds == \A i \in Members : w[i].world \in MinOf(w[i].id) .. MaxOf(w[i].id)

NeverStrayAddress == \A i \in Members : w[i].address[1] = w[i].roster[1]

AddressOfRank0 == Strayed \/ NeverStrayAddress

StoreIsFresh == \A i \in Members : w[i].address[2] = w[i].version

FinalAllConfirmed == Strayed \/ ~hist.unconfirmed

OneLiveVersion == Cardinality(Worlds({i \in Members : ~Told(w[i])})) <= 1

ClosedIsFinal == ~hist.reopened

OnlyMembersDecide == store.document.closed => left.finishes < Finishes \/ left.failures < Failures

FailureIsTold == store.document.outcome = "failed" => \A i \in Members : w[i].pc = "member" => Told(w[i])

-----------------------------------------------------------------------------
(* When time is fair (fair.py).  A node need not come.  Time passes only while nobody has anything to do. *)

IsOff(i) == w[i].id \notin store.document.beating /\ w[i] = Fresh(w[i].id)

\* A round for each node that comes, comes back, or goes.
MostRounds == N - 1 + Crashes + Restarts + 2 * Pauses + Rejoins + Deadlines + LostRuns + Hangs
TooManyRounds == store.document.round > MostRounds

MeetAgain(i) ==
    w[i].pc = "member" /\ Reaches(i) /\ Told(w[i]) /\ ~TooManyRounds /\ Free /\ Move(i, store, Reenter(w[i]))

\* Progress(i) or MeetAgain(i) can be taken.  (With ENABLED, TLC's count of actions does not get started.)
Awake(i) ==
    LET x == w[i]
        ours == i \notin Theirs
    IN  IF x.pc \in Ended THEN ours /\ Leaves(x) # x
        ELSE IF ~Runs(i) THEN TRUE
        ELSE IF store.away # "" THEN ours /\ x.pc \in {"exchange", "barrier"}
        ELSE IF x.pc \notin Returned THEN \E r \in {Want(x)}, v \in Views(store, x) : CanAnswer(store, r, v)
        ELSE \/ Upkeep(x, FullView(x)) # store.document
             \/ IF x.pc = "member" THEN (ours /\ MayFinish(x, store.document)) \/ (Told(x) /\ ~TooManyRounds)
                ELSE AllCame(i) \/ (ours /\ ShouldAbortWait(x, FullView(x)))

Quiet == store.away # "hung" /\ \A i \in Slots : ~IsOff(i) => ~Awake(i)

\* Without ttls, time passes in the first round only: later nobody is to wait for a last call.
TimePasses(ttls) == (store.document.round > 0 => ttls) /\ Quiet

LastCallEnds(i, ttls) == OwnsLastCall(w[i]) /\ TimePasses(ttls) /\ LastCallOver(i)
OthersHaveStayed(i, ttls) == AwaitsOthers(w[i]) /\ TimePasses(ttls) /\ OthersStay(i)

Calm(i, ttls) == Progress(i) \/ MeetAgain(i) \/ LastCallEnds(i, ttls) \/ OthersHaveStayed(i, ttls)

FairNext(ttls) == (\E i \in Slots : Calm(i, ttls) \/ Mishap(i)) \/ LoseRun \/ Hang \/ AnswerAgain

Fairness(ttls) == WF_vars(AnswerAgain) /\ \A i \in Slots : WF_vars(~IsOff(i) /\ Calm(i, ttls))

Fair == Init /\ [][FairNext(TRUE)]_vars /\ Fairness(TRUE)

FairWithoutTtl == Init /\ [][FairNext(FALSE)]_vars /\ Fairness(FALSE)

-----------------------------------------------------------------------------
(* What must come to pass: none of these lasts. *)

Over == store.document.closed \/ store.away = "gone"

LacksAMember ==
    ~Over /\ \E i \in Members : ~(Elements(w[i].roster) \subseteq {w[j].id : j \in {k \in AllMembers : w[k].version = w[i].version}})

TwoWorlds == ~Over /\ Cardinality(Worlds(Members)) > 1

\* Somebody is on its way though enough are there, and it is no spare of a full round.
SomebodyWaits ==
    LET trying == {i \in Slots : w[i].pc \notin Ended \cup Returned /\ ~IsLeaving(w[i]) /\ ~IsOff(i)}
        running == {i \in AllMembers : w[i].pc # "exchange"}
    IN  /\ ~Over
        /\ Cardinality(trying \cup AllMembers) >= Min
        /\ \E i \in Judged \cap (trying \cup (AllMembers \ running)) :
              Cardinality(running) < Max \/ w[i].id \notin store.document.spares

BarrierStands ==
    \E i \in Members : w[i].pc = "barrier" /\ \A j \in Slots : w[j].pc \in {"member", "closed"} => w[j].version # w[i].version

MembersWhole == []<>~LacksAMember

OneWorld == []<>~TwoWorlds

NobodyWaits == []<>~SomebodyWaits

BarrierEnds == []<>~BarrierStands

RestartsEnd == []<>~TooManyRounds

-----------------------------------------------------------------------------
(* Must be violated: each is a state that the checks above are about. *)

NeverGrown == \A i \in Slots : w[i].pc = "member" /\ w[i].version > 0 => w[i].world = 1
NeverSpare == store.document.spares = {}
NeverTwoVersions == ~TwoWorlds
NeverLetGo == \A i \in Slots : w[i].then # "wait"
NeverMismatch == \A i \in Slots : w[i].pc # "mismatch"
NeverOverruled == \A i \in Slots : w[i].pc # "overruled"
NeverFailureHeard == store.document.outcome = "failed" => Members = {}
NeverMetAnew == Lost => \A i \in Members : Peers(i) = {}
=============================================================================
