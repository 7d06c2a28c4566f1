------------------------------ MODULE Dynamic ------------------------------
(**************************************************************************************************)
(* The dynamic rendezvous: the protocol of the backends rallypoint-c10d and rallypoint-etcd-v2.   *)
(* It uses the same shared state as PyTorch's c10d backend, so both kinds of node can form one    *)
(* group.                                                                                         *)
(*                                                                                                *)
(* A node is one torchrun agent. The nodes share one document in a store (a TCPStore or etcd),    *)
(* and change it only by compare-and-set. There is no leader. A round is one attempt to form a    *)
(* group of Min to Max nodes, as in --nnodes=Min:Max. Without faults it goes like this:           *)
(*                                                                                                *)
(*   1. Each node reads the document (Wait), and adds itself to its participants (Enter).         *)
(*   2. The write that adds the Max-th node also completes the round. With at least Min nodes,    *)
(*      any participant completes it when a timer, the last call, has run out (LastCallOver,      *)
(*      Complete). That write gives out the ranks, in the order of the nodes' names.              *)
(*   3. Each node sees the complete round, and takes its rank. All but rank 0 say so (Confirm).   *)
(*   4. Rank 0 waits for these confirmations (Gather), and then publishes MASTER_ADDR and         *)
(*      MASTER_PORT for this round (Publish).                                                     *)
(*   5. Each node reads that address (Find). It is now a member: next_rendezvous() returns.       *)
(*   6. The agents exchange their workers' ranks (StartWorkers), wait for each other when the     *)
(*      workers have finished (Finish, End), and close the run (Close).                           *)
(*                                                                                                *)
(* A node that comes too late enters itself as waiting, or as a standby if the round is full.     *)
(* Every node in the document sends heartbeats. If they stop, the next node that writes removes   *)
(* it. A complete round that has lost a participant is broken, and is never repaired. Its members *)
(* leave it one by one (Rejoin, Leave), as they also do to admit a waiting node. The last one to  *)
(* leave starts the next round, which everybody enters as in step 1.                              *)
(*                                                                                                *)
(* A node decides only by the document that it has just read, and never by whether its own write  *)
(* succeeded. That is why a refused, lost or repeated write does no harm.                         *)
(*                                                                                                *)
(* Faults are steps, too, and a constant limits the number of each kind. The module abstracts     *)
(* from the following:                                                                            *)
(*                                                                                                *)
(*   - One step is one request to the store, together with the node's local work before and after *)
(*     it. Register shows how the backend on etcd makes one step of a compare-and-set.            *)
(*   - A write without a reply has taken effect at once, or never does. None arrives late.        *)
(*   - Heartbeats are no steps. A view says which nodes count as lost.                            *)
(*   - A member's question is no step, and is answered from the current state of the store.       *)
(*   - Time is not modelled: any timeout may fire at any moment.                                  *)
(*   - A write that enters or removes other nodes, too, is in DynamicBatch.                       *)
(*   - The tag with which our nodes recognise an address from before a loss of the store is left  *)
(*     out, and so is PyTorch's handler while the store does not answer.                          *)
(*   - The store is linearizable, and has no endpoints or users. Nobody restores a backup, other  *)
(*     programs write nothing, and the keys of old rounds are never cleaned up.                   *)
(*   - Our agent's restarts, ranks of workers and exit codes are in Job.                          *)
(*                                                                                                *)
(* To read the module, begin with the types, then DecideJoinStep and the section after it, then   *)
(* the invariants. Throughout, d is a document, v a view, s a store, r a request, x the state of  *)
(* a node, and i its slot. DynamicPyTorch adds PyTorch's own handler, and DynamicMeeting shows    *)
(* that this module implements Meeting. The Python model in model/dynamic/ has the same state     *)
(* graph.                                                                                         *)
(**************************************************************************************************)
EXTENDS Integers, Sequences, FiniteSets

CONSTANTS
    N,                  \* the number of nodes. Each has a slot from 0 to N - 1, which it keeps when it is restarted
    Min, Max,           \* the bounds of the world size
    Host,               \* the set of the slot whose process serves the store, or {} for a store outside the job
    Theirs,             \* the slots of the nodes that run PyTorch's handler; {} except in DynamicPyTorch
    Others,             \* the slots of the nodes that were started with another --nnodes,
    OtherMin, OtherMax  \* and their bounds

\* How often each of these may happen in one behaviour.
CONSTANTS
    Crashes,            \* a node dies
    Restarts,           \* a dead node is started again
    Pauses,             \* a node stalls for so long that it counts as lost, and later continues
    Rejoins,            \* an agent calls next_rendezvous() again
    Finishes,           \* the workers of a node succeed
    Failures,           \* the workers of a node fail, and no restart is left
    LostReplies,        \* a write takes effect, but its reply is lost
    Deadlines,          \* a node's rendezvous times out
    LostRuns,           \* the store loses all its data
    Hangs               \* the store does not answer for a while

VARIABLES
    store,              \* the shared store: see StoreType
    w,                  \* w[i] is the state of the node in slot i: see NodeType
    left,               \* how many faults and choices of each kind may still happen
    hist                \* what the invariants need to know about the past: see HistoryType

vars == <<store, w, left, hist>>

\* The nodes are numbered by their slots.
Slots == 0 .. (N - 1)

\* No value, and also the empty sequence.
None == <<>>

\* The elements of a sequence.
Elements(list) == {list[k] : k \in DOMAIN list}

-----------------------------------------------------------------------------
(* Types *)

\* The name of a node is <<its slot, how often it has been restarted>>.
NodeId == Slots \X Nat

\* An address is <<the node that serves the workers' store, the round that it was made for>>.
AddressType == {None} \cup (NodeId \X Nat)

\* How the job has ended, or "" if that is not known.
OutcomeType == {"", "succeeded", "failed"}

\* The shared state of the rendezvous. PyTorch's handler does not know the last three fields.
DocumentType ==
    [round : Int,                               \* the number of the current round, from 0
     complete : BOOLEAN,                        \* whether the round has its ranks, and admits nobody else
     last_call : BOOLEAN,                       \* whether the round has Min nodes, and waits a while for more
     closed : BOOLEAN,                          \* whether the run is over
     participants : SUBSET (NodeId \X Nat),     \* pairs <<node, rank>>; all ranks are 0 until the round is complete
     waiting : SUBSET NodeId,                   \* the nodes that ask the members to make a new round with them
     spares : SUBSET NodeId,                    \* the standbys, which wait behind a full round and disturb nobody
     beating : SUBSET NodeId,                   \* the nodes that must send heartbeats: all of the above
     size : Nat,                                \* the number of participants when the round was completed, or 0
     outcome : OutcomeType,                     \* why the run was closed
     bounds : {None} \cup (Nat \X Nat)]         \* the --nnodes of our nodes in the document

\* Each round has keys of its own in the store. The handlers use the first ones, and the agents the last three.
RoundType ==
    [number : Nat,
     confirmed : SUBSET Nat,                    \* the ranks that have seen the round complete
     address : AddressType,                     \* what rank 0 has published
     here : SUBSET Nat,                         \* the ranks whose agents have said how many workers they have
     numbered : BOOLEAN,                        \* whether rank 0 has given all workers their ranks
     done : SUBSET Nat]                         \* the ranks whose workers have finished

\* The store, and what can be seen through it.
StoreType ==
    [document : DocumentType,
     rounds : SUBSET RoundType,                 \* the rounds for which a key has been written
     silent : SUBSET NodeId,                    \* the nodes of the document whose heartbeats have stopped
     away : {"", "hung", "gone"}]               \* "" while the store answers; "gone" if its host has died

\* What a node learns from a read: the document, and which nodes it takes for lost.
ViewType == [document : DocumentType, lost : SUBSET NodeId]

\* The values of pc at which our handler has a request to send. Each has an action below.
Lines == {"wait", "foreign", "enter", "leave", "complete", "confirm", "gather", "publish", "find", "withdraw", "close"}

\* The values of pc after next_rendezvous() has returned: the agent exchanges ranks, runs its workers, or waits at the
\* exit barrier.
Returned == {"exchange", "member", "barrier"}

\* The values of pc at which a node has stopped. It is "overruled" if it wanted to close a run that goes on without it,
\* and has a "mismatch" if the other nodes' settings do not fit its own. Only PyTorch's handler ends as "failed".
Ended == {"closed", "overruled", "timed_out", "mismatch", "failed", "crashed"}

\* The local state of a node.
NodeType ==
    [id : NodeId,
     pc : STRING,                               \* what it does next
     seen : ViewType,                           \* its last view, with which its next write compares
     version : Int,                             \* its round, or the round that it is leaving, or -1
     rank : Int,                                \* its rank in that round, or -1
     world : Nat,                               \* the number of nodes in that round, or 0
     roster : Seq(NodeId),                      \* these nodes, in the order of their ranks
     expected : SUBSET NodeId,                  \* after a round: who must be in the next one (see AllExpected)
     address : AddressType,                     \* the address of rank 0
     then : STRING,                             \* its pc after it has withdrawn, or "wait" if it must rejoin
     outcome : STRING]                          \* the outcome with which it closes the run, or has found it closed

\* Each flag is set for good when the event happens. No action depends on them.
HistoryType ==
    [unconfirmed : BOOLEAN,                     \* an address was published before all had confirmed
     reopened : BOOLEAN,                        \* a closed run was opened again, or completed a round
     stray : BOOLEAN]                           \* a node that is not in the document has published an address

\* The participants of the document, without their ranks.
Inside(d) == {p[1] : p \in d.participants}

\* Exactly the nodes in the document must send heartbeats, and each of our nodes has a pc of our handler.
WellFormed ==
    /\ LET d == store.document IN d.beating = Inside(d) \cup d.waiting \cup d.spares
    /\ \A i \in Slots \ Theirs : w[i].pc \in Lines \cup Returned \cup (Ended \ {"failed"})

\* Each variable has its type.
TypeOK ==
    /\ store \in StoreType
    /\ w \in [Slots -> NodeType]
    /\ \A kind \in DOMAIN left : left[kind] \in Nat
    /\ hist \in HistoryType
    /\ WellFormed

\* The order of the nodes' names.
Before(a, b) == a[1] < b[1] \/ (a[1] = b[1] /\ a[2] < b[2])

\* Does this node run plain PyTorch?
IsPlain(id) == id[1] \in Theirs

\* The --nnodes of this node.
MinOf(id) == IF id[1] \in Others THEN OtherMin ELSE Min
MaxOf(id) == IF id[1] \in Others THEN OtherMax ELSE Max

-----------------------------------------------------------------------------
(* The document, and the changes that a node can make to its copy of it *)

\* What a node reads before anybody has written, and after the store has lost its data.
Nothing == [round |-> 0, complete |-> FALSE, last_call |-> FALSE, closed |-> FALSE, participants |-> {},
            waiting |-> {}, spares |-> {}, beating |-> {}, size |-> 0, outcome |-> "", bounds |-> None]

\* The number of participants.
Count(d) == Cardinality(d.participants)

\* The rank of a participant.
RankOf(d, id) == (CHOOSE p \in d.participants : p[1] = id)[2]

\* The participants as a sequence, ordered by rank. If a wrong protocol gives out equal ranks, there is no such order.
\* Any sequence will do then, so that TLC goes on and reports a violation of RankUnique.
ByRank(d) ==
    LET Position(p) == Cardinality({q \in d.participants : q[2] <= p[2]})
    IN  IF \E p, q \in d.participants : p[1] # q[1] /\ p[2] = q[2]
        THEN [k \in 1 .. Count(d) |-> CHOOSE id \in Inside(d) : TRUE]
        ELSE [k \in 1 .. Count(d) |-> (CHOOSE p \in d.participants : Position(p) = k)[1]]

\* Remove the nodes in the set gone. The last call ends if fewer than low participants stay. A complete round stays
\* complete until its last participant is removed, which starts the next round. A round that has no size gets it now.
\* Without its highest rank, it would look like a whole round of fewer nodes. Only PyTorch's nodes complete a round
\* without a size, and saying so keeps this case out of the proof.
Without(d, gone, low) ==
    LET stay == {p \in d.participants : p[1] \notin gone}
        after == [d EXCEPT !.participants = stay, !.waiting = @ \ gone, !.spares = @ \ gone, !.beating = @ \ gone,
                           !.last_call = @ /\ Cardinality(stay) >= low]
    IN  IF gone \cap d.beating = {} THEN d
        ELSE IF d.complete /\ stay = {} THEN [after EXCEPT !.round = @ + 1, !.complete = FALSE, !.size = 0]
        ELSE IF Theirs # {} /\ d.complete /\ d.size = 0 /\ stay # d.participants THEN [after EXCEPT !.size = Count(d)]
        ELSE after

\* Add a participant. The Min-th one starts the last call.
Joined(d, id) ==
    [d EXCEPT !.participants = @ \cup {<<id, 0>>}, !.waiting = @ \ {id}, !.spares = @ \ {id}, !.beating = @ \cup {id},
              !.last_call = @ \/ Count(d) + 1 = MinOf(id)]

\* Complete the round. The rank of a participant is the number of those whose names come before its own.
Completed(d, size) ==
    [d EXCEPT !.complete = TRUE, !.last_call = FALSE, !.size = size,
              !.participants = {<<id, Cardinality({other \in Inside(d) : Before(other, id)})>> : id \in Inside(d)}]

\* Enter a node as waiting.
Asked(d, id) == [d EXCEPT !.waiting = @ \cup {id}, !.spares = @ \ {id}, !.beating = @ \cup {id}]

\* Enter some nodes as standbys.
Spared(d, ids) == [d EXCEPT !.waiting = @ \ ids, !.spares = @ \cup ids, !.beating = @ \cup ids]

\* Close the run.
Closed(d, outcome) == [d EXCEPT !.closed = TRUE, !.outcome = outcome]

-----------------------------------------------------------------------------
(**************************************************************************************************)
(* The store. A request is a record, whose field "what" is one of these:                          *)
(*                                                                                                *)
(*   await     wait until the view differs from the one that the node has seen                    *)
(*   swap      replace the document, if it is still the one that the node has seen                *)
(*   confirm   add a rank to the confirmations of a round                                         *)
(*   gather    wait until the given ranks have confirmed, or the view changes                     *)
(*   publish   write the address of a round                                                       *)
(*   find      wait until the round has an address, or the view changes                           *)
(**************************************************************************************************)

\* The store without any data.
Empty == [document |-> Nothing, rounds |-> {}, silent |-> {}, away |-> ""]

\* The keys of round n.
OfRound(s, n) ==
    IF \E r \in s.rounds : r.number = n THEN CHOOSE r \in s.rounds : r.number = n
    ELSE [number |-> n, confirmed |-> {}, address |-> None, here |-> {}, numbered |-> FALSE, done |-> {}]

\* The store with new keys for one round.
WithRound(s, r) == [s EXCEPT !.rounds = {other \in @ : other.number # r.number} \cup {r}]

\* A view, and the view of a node that has not read yet.
View(d, lost) == [document |-> d, lost |-> lost]
NoView == View([Nothing EXCEPT !.round = -1], {})

\* The views that a read can give node x. Each node times the heartbeats with its own clock, so it may take any of the
\* silent nodes for lost, or none. This also covers a large job, in which only one node reads the heartbeats.
Views(s, x) == {View(s.document, lost \cup (x.seen.lost \cap s.silent)) : lost \in SUBSET (s.silent \ {x.id})}

\* The two requests about the document.
Await(seen) == [what |-> "await", seen |-> seen]
Swap(seen, d) == [what |-> "swap", seen |-> seen, document |-> d]

\* The requests that can change the store.
Writes == {"swap", "confirm", "publish"}

\* Are the keys there for which the request waits?
IsFound(s, r) ==
    CASE r.what = "gather" -> r.ranks \subseteq OfRound(s, r.round).confirmed
      [] r.what = "find" -> OfRound(s, r.round).address # None
      [] OTHER -> FALSE

\* Can the request return now, with the view v? A write always can.
CanAnswer(s, r, v) ==
    CASE r.what = "await" -> r.seen # v
      [] r.what \in Writes -> TRUE
      [] OTHER -> r.seen \in {NoView, v} => IsFound(s, r)

\* Is r a swap that would remove another node which is no longer lost in the view v of this node?
IsOutdated(r, id, v) == r.what = "swap" /\ ~(r.seen.beating \subseteq {id} \cup r.document.beating \cup v.lost)

\* The store after the request.
Apply(s, r) ==
    CASE r.what = "swap" /\ r.seen = s.document ->
            [s EXCEPT !.document = r.document, !.silent = @ \cap r.document.beating]
      [] r.what = "confirm" -> WithRound(s, [OfRound(s, r.round) EXCEPT !.confirmed = @ \cup {r.rank}])
      [] r.what = "publish" -> WithRound(s, [OfRound(s, r.round) EXCEPT !.address = r.address])
      [] OTHER -> s

\* The reply, where s is the store after the request. It does not say whether a swap has succeeded.
Reply(s, r, v) ==
    [view |-> View(s.document, v.lost \cap s.document.beating),
     found |-> IsFound(s, r),
     address |-> IF r.what = "find" THEN OfRound(s, r.round).address ELSE None]

\* Is the round of node x over, or has it lost a participant? The last case needs a loss of the store, after which a
\* batch (see DynamicBatch) has entered the node in a larger round with the same number.
IsBroken(x, d) ==
    \/ ~d.complete
    \/ d.round # x.version
    \/ ~(Elements(x.roster) \subseteq Inside(d))
    \/ 0 < Len(x.roster) /\ Len(x.roster) < Count(d)

-----------------------------------------------------------------------------
(**************************************************************************************************)
(* The rules in which our handler differs from PyTorch's. Each is an operator of its own, so that *)
(* a cfg file can replace it with one from DynamicVariants. Without any one of them, a property   *)
(* fails.                                                                                         *)
(**************************************************************************************************)

\* A node joins only nodes that have the same --nnodes. PyTorch's nodes do not say what theirs is.
BoundsAgreed(x, d) == d.bounds \in {None, <<MinOf(x.id), MaxOf(x.id)>>} \/ \A id \in d.beating \ {x.id} : IsPlain(id)

\* A node takes its rank only if the round still has all its participants. PyTorch's handler records no size. If it has
\* also removed a participant, only a gap in the ranks or too few nodes can show that.
Roster(x, d) ==
    IF d.size > 0 THEN Count(d) = d.size
    ELSE Count(d) >= MinOf(x.id) /\ \A p \in d.participants : p[2] < Count(d)

\* Rank 0 publishes its address only when these ranks have confirmed. PyTorch's nodes never confirm.
Confirmed(x) == {rank \in 1 .. (Len(x.roster) - 1) : ~IsPlain(x.roster[rank + 1])}

\* A member takes no address into the next round, because new workers would find the keys of dead ones there.
AddressPerRound(x) == None

\* A node stops waiting for its peers when its round is broken.
Watch(x, d) == IsBroken(x, d)

\* A member is told to rejoin when its round is broken.
TellLoss(x, d) == IsBroken(x, d)

\* A member whose exchange of ranks was interrupted must rejoin, even if its round is not broken.
LetGo(x) == [x EXCEPT !.then = "wait"]

\* The number of waiting nodes that a member reports. A full round reports none, so a standby restarts nobody.
Spares(x, d) == IF Count(d) < MaxOf(x.id) THEN Cardinality(d.waiting) ELSE 0

\* A former member skips the last call when all nodes that it expects have entered, and no other node waits.
AllExpected(x, d) == x.expected # {} /\ x.expected \subseteq Inside(d) /\ d.waiting \cup d.spares = {}

\* A node that has given up does nothing more. PyTorch's agent would close the run for everybody.
Leaves(x) == x

-----------------------------------------------------------------------------
(* How a node decides. These operators change no variable: they compute a node's next state, or a new document. *)

\* A node that knows only its name, its pc and a view.
At(id, pc, seen) == [id |-> id, pc |-> pc, seen |-> seen, version |-> -1, rank |-> -1, world |-> 0, roster |-> None,
                     expected |-> {}, address |-> None, then |-> "", outcome |-> ""]

\* A node that has just been started.
Fresh(id) == At(id, "wait", NoView)

\* The node gives up. It will remove itself from the document, and end with the pc then.
Withdrawing(x, v, then) == [At(x.id, "withdraw", v) EXCEPT !.then = then]

\* The node has found the run closed.
SawClosed(x, d) == [At(x.id, "closed", NoView) EXCEPT !.outcome = d.outcome]

\* The node takes its rank and the world size from a complete round.
Placed(x, d) == [x EXCEPT !.version = d.round, !.rank = RankOf(d, x.id), !.world = Count(d), !.roster = ByRank(d)]

\* The document without the nodes that x takes for lost. Each decision and each write of the handler starts from this.
WithoutLost(x, v) == Without(v.document, v.lost \ {x.id}, MinOf(x.id))

\* The document without node x.
WithoutMe(x, d) == Without(d, {x.id}, MinOf(x.id))

\* The document with node x where it belongs. Behind a complete round, it waits if there is room, and is a standby if
\* there is none. Otherwise it is a participant, and the Max-th one completes the round.
WithNode(x, now) ==
    LET d == IF x.id \in now.beating THEN now ELSE [now EXCEPT !.bounds = <<MinOf(x.id), MaxOf(x.id)>>]
    IN  IF x.id \in Inside(d) THEN d
        ELSE IF d.complete THEN (IF Count(d) < MaxOf(x.id) THEN Asked(d, x.id) ELSE Spared(d, {x.id}))
        ELSE IF Count(d) + 1 = MaxOf(x.id) THEN Completed(Joined(d, x.id), MaxOf(x.id))
        ELSE Joined(d, x.id)

\* The former members that node x must remember, to expect them in the next round. Our nodes stay in the document as
\* they leave a round, but PyTorch's nodes disappear from it for a moment.
ExpectedNodes(x, members) == {x.id} \cup {id \in members : IsPlain(id)}

\* The node sets out for the next round. It remembers its old round, so that it takes no rank there again.
MeetingAgain(x) ==
    [Fresh(x.id) EXCEPT !.version = x.version,
                        !.expected = ExpectedNodes(x, Elements(x.roster)),
                        !.address = AddressPerRound(x)]

\* The central decision: what a node without a rank does next, after it has got the view v.
DecideJoinStep(x, v) ==
    LET d == WithoutLost(x, v)
        here == [At(x.id, "wait", v) EXCEPT !.version = IF d.complete THEN x.version ELSE -1,
                                            !.expected = x.expected \ v.lost, !.address = x.address]
    IN  IF d.closed THEN SawClosed(x, d)
        \* Nodes with another --nnodes are there. They may be dead, so it waits.
        ELSE IF ~BoundsAgreed(x, d) THEN At(x.id, "foreign", v)
        \* It is in a complete round. It takes its rank if the round is new and whole, and otherwise leaves it.
        ELSE IF d.complete /\ x.id \in Inside(d) THEN
            IF d.round # x.version /\ Roster(x, d)
            THEN [Placed(here, d) EXCEPT !.pc = IF RankOf(d, x.id) = 0 THEN "gather" ELSE "confirm", !.expected = {}]
            ELSE [here EXCEPT !.pc = "leave", !.expected = ExpectedNodes(x, @ \cup Inside(d))]
        \* The document does not have the node where it belongs, or still has a lost node.
        ELSE IF WithNode(x, d) # v.document THEN [here EXCEPT !.pc = "enter"]
        \* Nobody else is expected, so the last call is not needed.
        ELSE IF ~d.complete /\ Count(d) >= MinOf(x.id) /\ AllExpected(here, d) THEN [here EXCEPT !.pc = "complete"]
        ELSE here

-----------------------------------------------------------------------------
(**************************************************************************************************)
(* The handler's requests. For each value of pc, this section has the request that the node       *)
(* sends, and what the node does with the reply. Want and Step at its end select them by pc. A    *)
(* request's parameter d is the document of the node's last view, without the lost nodes.         *)
(**************************************************************************************************)

\* The node's compare-and-set: write d, unless the document has changed since the node's last view.
SwapSeen(x, d) == Swap(x.seen.document, d)

(* Getting into a round. After each of these four requests, DecideJoinStep decides anew. *)

\* At "wait" and "foreign", the node waits for any change. Its first request returns at once.
WaitRequest(x) == Await(x.seen)

\* At "enter", it writes itself into the document.
EnterRequest(x, d) == SwapSeen(x, WithNode(x, d))

\* At "leave", it leaves its round and asks for the next one in a single write, so that its peers can count on it.
LeaveRequest(x, d) == SwapSeen(x, WithNode(x, WithoutMe(x, d)))

\* At "complete", it completes the round with the participants that it has seen.
CompleteRequest(x, d) == SwapSeen(x, Completed(d, Count(d)))

(* Agreeing on the address. Rank 0 goes through "gather", "publish" and "find", the others "confirm" and "find". *)

\* At "confirm", the node says that it has taken its rank.
ConfirmRequest(x) == [what |-> "confirm", round |-> x.version, rank |-> x.rank]

\* At "gather", rank 0 waits for the confirmations.
GatherRequest(x) == [what |-> "gather", round |-> x.version, ranks |-> Confirmed(x), seen |-> x.seen]

\* Before it publishes, rank 0 starts a store for the workers of this round.
Addressed(x) == IF x.pc = "publish" /\ x.address = None THEN [x EXCEPT !.address = <<x.id, x.version>>] ELSE x

\* At "publish", rank 0 writes the address of that store.
PublishRequest(x) == [what |-> "publish", round |-> x.version, address |-> x.address]

\* At "find", the node waits for the address.
FindRequest(x) == [what |-> "find", round |-> x.version, seen |-> x.seen]

\* After "gather" or "find". If the round is broken, the node gives up its rank and rejoins. Otherwise it goes on when
\* it has what it waited for.
OnRoundKeys(x, reply) ==
    LET d == WithoutLost(x, reply.view)
    IN  IF d.closed THEN SawClosed(x, d)
        ELSE IF Watch(x, d) THEN DecideJoinStep(MeetingAgain(x), reply.view)
        ELSE IF ~reply.found THEN [x EXCEPT !.seen = reply.view]
        ELSE IF x.pc = "gather" THEN [x EXCEPT !.pc = "publish"]
        ELSE [x EXCEPT !.pc = "member", !.seen = NoView, !.address = reply.address]

(* Giving up, and closing the run *)

\* At "withdraw", the node removes itself from the document.
WithdrawRequest(x, d) == SwapSeen(x, WithoutMe(x, d))

\* After "withdraw", it tries again if the document still has it.
OnWithdrawal(x, v) == IF x.id \in v.document.beating THEN [x EXCEPT !.seen = v] ELSE At(x.id, x.then, NoView)

\* At "close", the node closes the run with its outcome.
CloseRequest(x, d) == SwapSeen(x, Closed(d, x.outcome))

\* After "close". The node is done if the run is closed, except that a failure overwrites another outcome. If its round
\* is broken and enough other nodes are there, the job goes on without it. Otherwise it tries again.
Closing(x, v) ==
    LET d == WithoutLost(x, v)
    IN  IF d.closed /\ (x.outcome = "failed" => d.outcome = "failed") THEN SawClosed(x, d)
        ELSE IF ~d.closed /\ x.roster # None /\ IsBroken(x, d) /\ Cardinality(d.beating \ {x.id}) >= MinOf(x.id)
             THEN Withdrawing(x, v, "overruled")
        ELSE [x EXCEPT !.seen = v]

\* The node's next request. A node without a view reads first.
Want(x) ==
    LET d == WithoutLost(x, x.seen)
    IN  IF x.pc \in {"wait", "foreign"} \/ x.seen = NoView THEN WaitRequest(x)
        ELSE CASE x.pc = "enter" -> EnterRequest(x, d)
               [] x.pc = "leave" -> LeaveRequest(x, d)
               [] x.pc = "complete" -> CompleteRequest(x, d)
               [] x.pc = "withdraw" -> WithdrawRequest(x, d)
               [] x.pc = "close" -> CloseRequest(x, d)
               [] x.pc = "confirm" -> ConfirmRequest(x)
               [] x.pc = "gather" -> GatherRequest(x)
               [] x.pc = "publish" -> PublishRequest(x)
               [] x.pc = "find" -> FindRequest(x)

\* The node's state after the reply to that request.
Step(x, reply) ==
    CASE x.pc \in {"confirm", "publish"} -> [x EXCEPT !.pc = "find"]
      [] x.pc \in {"gather", "find"} -> OnRoundKeys(x, reply)
      [] x.pc = "close" -> Closing(x, reply.view)
      [] x.pc = "withdraw" -> OnWithdrawal(x, reply.view)
      [] OTHER -> DecideJoinStep(x, reply.view)

-----------------------------------------------------------------------------
(* The handler's timers, and the calls that the agent makes to it *)

\* Is node x a participant of a round in its last call?
InLastCall(x, d) == ~d.complete /\ d.last_call /\ x.id \in Inside(d)

\* Each waiting participant runs a timer for the last call. It counts the participants itself, because a node with a
\* lower Min may have removed one and left the last call running.
OwnsLastCall(x) == x.pc = "wait" /\ InLastCall(x, x.seen.document) /\ Count(x.seen.document) >= MinOf(x.id)

\* Does the node wait for something that may never come? Nodes with another --nnodes may be alive, and PyTorch's rank 0
\* may reuse an earlier address without publishing it.
AwaitsOthers(x) == IF x.pc = "find" THEN IsPlain(x.roster[1]) ELSE x.pc = "foreign"

\* The node gives up. It withdraws first, unless it never entered because of another --nnodes.
GivingUp(x, then) == IF x.pc = "foreign" THEN [x EXCEPT !.pc = "mismatch"] ELSE Withdrawing(x, x.seen, then)

\* The node after a timeout. If the withdrawal times out, too, it just stops.
Deadline(x) == IF x.pc = "withdraw" THEN At(x.id, x.then, NoView) ELSE GivingUp(x, "timed_out")

\* Has the node stopped trying to join?
IsLeaving(x) == x.pc \in {"withdraw", "close"}

\* The node after its agent has called next_rendezvous() again.
Reenter(x) == IF x.pc = "member" THEN MeetingAgain(x) ELSE Fresh(x.id)

\* The node after its agent has asked it to close the run. Without an outcome it cannot be overruled.
StartClosing(x, outcome) ==
    [At(x.id, "close", NoView) EXCEPT !.version = x.version, !.outcome = outcome,
                                      !.roster = IF outcome = "" THEN None ELSE x.roster]

\* Was the run closed for this member's own round, and not for a failure? Then its workers may finish.
MayFinish(x, d) == d.closed /\ d.outcome # "failed" /\ d.round = x.version /\ x.id \in Inside(d)

\* What num_nodes_waiting() returns to a member. Any number above 0 makes its agent stop the workers and rejoin. A peer
\* counts as lost here only once it is removed from the document, so that a paused peer learns of that, too.
MembershipStatus(x, v) ==
    LET d == v.document
    IN  IF d.outcome = "failed" \/ x.then = "wait" THEN 1
        ELSE IF x.pc = "closed" \/ MayFinish(x, d) THEN 0
        ELSE IF d.closed \/ TellLoss(x, d) THEN 1
        ELSE Spares(x, d)

\* Should the agent stop waiting for its peers, in the exchange of ranks or at the exit barrier?
ShouldAbortWait(x, v) ==
    \/ x.then = "wait"
    \/ IF v.document.closed THEN ~MayFinish(x, v.document) ELSE Watch(x, v.document)

\* The document as a member keeps it in the background: lost nodes are removed, and those who wait behind a full round
\* become standbys.
Upkeep(x, v) ==
    LET d == WithoutLost(x, v)
    IN  IF d.closed THEN v.document
        ELSE IF d.complete /\ Spares(x, d) = 0 THEN Spared(d, d.waiting)
        ELSE d

-----------------------------------------------------------------------------
(* What the actions are made of *)

\* Node i has not stopped, and is not paused.
Runs(i) == w[i].pc \notin Ended /\ w[i].id \notin store.silent

\* Node i runs, and the store answers.
Reaches(i) == Runs(i) /\ store.away = ""

\* The view of a node that has noticed every silent node.
FullView(x) == View(store.document, store.silent \ {x.id})

\* The member would be told to rejoin if it asked now.
Told(x) == MembershipStatus(x, FullView(x)) > 0

\* Is the member told to rejoin for another reason than the nodes that wait?
IsRoundOver(x) == Told(x) /\ (x.then = "wait" \/ store.document.closed \/ TellLoss(x, store.document))

\* Does the job go on without this member? Its round is lost, and enough other nodes are alive for the next one.
IsLeftBehind(x, v) ==
    Cardinality(v.document.beating \ (v.lost \cup {x.id})) >= MinOf(x.id) /\ IsRoundOver(x) /\ ShouldAbortWait(x, v)

\* Does shutdown() close the run? It never does so for a node that waits, has given up, has left, or was left behind.
\* A handler that has not tried to join closes it, too: see StartClosing.
ShutdownCloses(x, v) == x.pc \in Returned /\ ~MayFinish(x, v.document) /\ ~IsLeftBehind(x, v)

\* What the calls of node x return that are no steps. The result of next_rendezvous() is in x itself.
ResultsOf(x) ==
    LET v == FullView(x)
        hasRound == x.pc \in Returned \cup {"closed"}
    IN  IF IsPlain(x.id) THEN [num_nodes_waiting |-> IF x.pc \in Returned THEN MembershipStatus(x, v) ELSE 0]
        ELSE [num_nodes_waiting |-> IF hasRound THEN MembershipStatus(x, v) ELSE Spares(x, v.document),
              is_round_over |-> hasRound /\ IsRoundOver(x),
              should_abort_wait |-> hasRound /\ ShouldAbortWait(x, v),
              is_closed |-> v.document.closed,
              shutdown_closes |-> ShutdownCloses(x, v)]

\* This is no part of the state. Wherever TLC's graph is compared with the model's, so is this value in each state.
PublicResults == [i \in Slots |-> ResultsOf(w[i])]

\* The store after a node's heartbeats have stopped.
Silenced(id) == [store EXCEPT !.silent = (@ \cup {id}) \cap store.document.beating]

\* The history after a step that leads to the store s.
Remember(s) ==
    LET d == store.document
        completed == s.document.complete /\ (d.complete => d.round # s.document.round)
        published == {r \in s.rounds : r.address # OfRound(store, r.number).address}
        Lacks(r) == r.number = d.round /\ \E p \in d.participants : p[2] \notin r.confirmed \cup {0} /\ ~IsPlain(p[1])
    IN  [unconfirmed |-> hist.unconfirmed \/ \E r \in published : ~IsPlain(r.address[1]) /\ Lacks(r),
         reopened |-> hist.reopened \/ (d.closed /\ s.document # Nothing /\ (completed \/ ~s.document.closed)),
         stray |-> hist.stray \/ \E r \in published : r.address[1] \notin d.beating]

\* The step uses up one of the allowed faults or choices of this kind.
Pay(cost) == left[cost] > 0 /\ left' = [left EXCEPT ![cost] = @ - 1]

\* The step may happen any number of times.
Free == UNCHANGED left

\* The store becomes s, and node i becomes x.
Move(i, s, x) == store' = s /\ w' = [w EXCEPT ![i] = x] /\ hist' = Remember(store')

\* The store becomes s, and no node notices yet.
Happen(s) == store' = s /\ UNCHANGED <<w, hist>>

\* Like Move. But if next_rendezvous() returns in this step, the agent at once begins the exchange of ranks.
Arrive(i, s, x) ==
    IF x.pc # "member" THEN Move(i, s, x)
    ELSE Move(i, WithRound(s, [OfRound(s, x.version) EXCEPT !.here = @ \cup {x.rank}]), [x EXCEPT !.pc = "exchange"])

\* Node i sends its next request r, the store becomes s, and the node handles the reply. Here "\E x \in {e}" means "LET
\* x == e", but makes TLC compute e only once. If a lost node has come back, node i decides anew and does not write,
\* unless it has written before it could hear of that.
Perform(i) ==
    /\ Reaches(i)
    /\ Free
    /\ \E x \in {Addressed(w[i])} : \E r \in {Want(x)}, v \in Views(store, x) :
          /\ CanAnswer(store, r, v)
          /\ \E s \in {Apply(store, r), IF i \notin Theirs /\ IsOutdated(r, x.id, v) THEN store ELSE Apply(store, r)} :
                \E after \in {Step(x, Reply(s, r, v))} : Arrive(i, s, after)

\* Node i runs our handler, and has this pc.
IsAt(i, pc) == w[i].pc = pc /\ i \notin Theirs

-----------------------------------------------------------------------------
(* The handler's actions. The first eleven are the requests above, under the names that a counterexample shows. *)

\* The node reads the document for the first time, or sees a change.
Wait(i) == IsAt(i, "wait") /\ Perform(i)

\* A node that has found nodes with another --nnodes sees a change.
AwaitOthers(i) == IsAt(i, "foreign") /\ Perform(i)

\* The node tries to enter as a participant, as waiting, or as a standby.
Enter(i) == IsAt(i, "enter") /\ Perform(i)

\* The node tries to move from its old or broken round to the next one.
Leave(i) == IsAt(i, "leave") /\ Perform(i)

\* The node tries to complete a round that is not full.
Complete(i) == IsAt(i, "complete") /\ Perform(i)

\* A node other than rank 0 confirms that it has its rank.
Confirm(i) == IsAt(i, "confirm") /\ Perform(i)

\* Rank 0 sees that all have confirmed, or that its view has changed.
Gather(i) == IsAt(i, "gather") /\ Perform(i)

\* Rank 0 publishes the address of the round.
Publish(i) == IsAt(i, "publish") /\ Perform(i)

\* The node gets the address and becomes a member, or sees that its view has changed.
Find(i) == IsAt(i, "find") /\ Perform(i)

\* A node that has given up tries to remove itself from the document.
Withdraw(i) == IsAt(i, "withdraw") /\ Perform(i)

\* The node reads the document in order to close the run, or tries to close it.
Close(i) == IsAt(i, "close") /\ Perform(i)

\* A request of PyTorch's handler. It never happens here; DynamicPyTorch replaces this action.
PlainRequest(i) == i \in {}

\* The node's timer for the last call runs out.
LastCallOver(i) ==
    /\ Runs(i)
    /\ OwnsLastCall(w[i])
    /\ Free
    /\ Move(i, store, [w[i] EXCEPT !.pc = "complete"])

\* The nodes whose settings do not fit are still alive when their time is over, so this node gives up.
OthersStay(i) ==
    /\ Runs(i)
    /\ i \notin Theirs
    /\ AwaitsOthers(w[i])
    /\ Free
    /\ Move(i, store, GivingUp(w[i], "mismatch"))

\* A member removes lost nodes from the document, or turns waiting nodes into standbys.
Tend(i) ==
    /\ w[i].pc \in Returned
    /\ Reaches(i)
    /\ Free
    /\ \E d \in {Upkeep(w[i], FullView(w[i]))} \ {store.document} : Move(i, Apply(store, Swap(store.document, d)), w[i])

\* A member notices that a peer has closed the run, and that its own workers may finish.
SeeClosed(i) ==
    /\ IsAt(i, "member")
    /\ Reaches(i)
    /\ MayFinish(w[i], store.document)
    /\ Free
    /\ Move(i, store, [w[i] EXCEPT !.pc = "closed"])

\* A node that has given up starts to close the run. This happens only if the rule Leaves is replaced.
CloseForAll(i) ==
    /\ i \notin Theirs
    /\ Leaves(w[i]) # w[i]
    /\ Free
    /\ Move(i, store, Leaves(w[i]))

-----------------------------------------------------------------------------
(**************************************************************************************************)
(* The actions of PyTorch's agent. They are here because the agent waits for its peers, too, and  *)
(* a peer may die meanwhile. Job specifies rallypoint's own agent.                                *)
(**************************************************************************************************)

\* The keys of the round of node i.
RoundOf(i) == OfRound(store, w[i].version)

\* The agent's wait is over. At the barrier it waits for all ranks. In the exchange, rank 0 waits for all ranks, and the
\* others wait for rank 0.
AllCame(i) ==
    /\ store.away = ""
    /\ IF w[i].pc = "barrier" THEN Cardinality(RoundOf(i).done) >= w[i].world
       ELSE IF w[i].rank = 0 THEN 0 .. (w[i].world - 1) \subseteq RoundOf(i).here
       ELSE RoundOf(i).numbered

\* The exchange of ranks ends, and the agent starts its workers.
StartWorkers(i) ==
    /\ w[i].pc = "exchange"
    /\ Runs(i)
    /\ AllCame(i)
    /\ Free
    /\ Move(i, WithRound(store, [RoundOf(i) EXCEPT !.numbered = TRUE]), [w[i] EXCEPT !.pc = "member"])

\* The node's workers succeed, and its agent enters the exit barrier.
Finish(i) ==
    /\ w[i].pc = "member"
    /\ Reaches(i)
    /\ Pay("finishes")
    /\ Move(i, WithRound(store, [RoundOf(i) EXCEPT !.done = @ \cup {w[i].rank}]), [w[i] EXCEPT !.pc = "barrier"])

\* All agents have reached the barrier, and this one starts to close the run.
End(i) ==
    /\ w[i].pc = "barrier"
    /\ Runs(i)
    /\ AllCame(i)
    /\ Free
    /\ Move(i, store, StartClosing(w[i], "succeeded"))

\* Our handler interrupts the agent's wait, because the peers will not come or the store does not answer.
BreakOff(i) ==
    /\ w[i].pc \in {"exchange", "barrier"}
    /\ i \notin Theirs
    /\ Runs(i)
    /\ ~AllCame(i)
    /\ Free
    /\ ~ShouldAbortWait(w[i], FullView(w[i])) => store.away # ""
    /\ Move(i, store, IF w[i].pc = "barrier" THEN StartClosing(w[i], "succeeded")
                      ELSE LetGo([w[i] EXCEPT !.pc = "member"]))

\* The agent calls next_rendezvous() again, because its workers have failed, it was told to, or it has timed out.
Rejoin(i) ==
    /\ (w[i].pc = "member" /\ Runs(i)) \/ IsAt(i, "timed_out")
    /\ Pay("rejoins")
    /\ Move(i, store, Reenter(w[i]))

\* The node's workers fail with no restart left, and its agent starts to close the run as failed.
FailForGood(i) ==
    /\ w[i].pc = "member"
    /\ Runs(i)
    /\ Pay("failures")
    /\ Move(i, store, StartClosing(w[i], "failed"))

-----------------------------------------------------------------------------
(* Faults *)

\* The store carries out a write, but the node gets no reply. It keeps its pc, and so will repeat the request.
LoseReply(i) ==
    /\ Pay("lost_replies")
    /\ Reaches(i)
    /\ w[i].pc \notin Returned
    /\ LET x == Addressed(w[i]) IN Want(x).what \in Writes /\ Move(i, Apply(store, Want(x)), x)

\* Node i handles a timeout. If that stops it, its heartbeats stop, too.
GiveUp(i) ==
    /\ Runs(i)
    /\ \E x \in {Deadline(w[i])} \ {w[i]} : Move(i, IF x.pc \in Ended THEN Silenced(x.id) ELSE store, x)

\* A timeout fires, whatever the node is doing.
\* This is also the step of leave(), and of shutdown() in a node that waits: the node withdraws, and takes no rank.
TimeOut(i) == Pay("deadlines") /\ GiveUp(i)

\* The node's process dies, or the host exits after it has stopped. The store and its data go with their host.
Crash(i) ==
    /\ Pay("crashes")
    /\ Runs(i) \/ (i \in Host /\ w[i].pc \in Ended \ {"crashed"})
    /\ Move(i, IF i \in Host THEN [Empty EXCEPT !.away = "gone"] ELSE Silenced(w[i].id), At(w[i].id, "crashed", NoView))

\* A dead node is started again, under a new name. If it is the host, the store comes back empty.
Restart(i) ==
    /\ w[i].pc = "crashed"
    /\ Pay("restarts")
    /\ Move(i, IF i \in Host THEN Empty ELSE store, Fresh(<<i, w[i].id[2] + 1>>))

\* The node stalls, or is cut off, for longer than the heartbeat timeout.
Pause(i) ==
    /\ Pay("pauses")
    /\ Reaches(i)
    /\ w[i].id \in store.document.beating
    /\ Happen(Silenced(w[i].id))

\* A paused node continues before anybody has removed it. One that was removed is no longer silent, and just goes on.
Resume(i) ==
    /\ w[i].pc \notin Ended
    /\ ~Runs(i)
    /\ Free
    /\ Happen([store EXCEPT !.silent = @ \ {w[i].id}])

\* The store loses all its data, while the nodes go on.
LoseRun == Pay("lost_runs") /\ store.away = "" /\ store # Empty /\ Happen(Empty)

\* The store stops answering.
Hang == Pay("hangs") /\ store.away = "" /\ Happen([store EXCEPT !.away = "hung"])

\* The store answers again, and has all its data.
AnswerAgain == store.away = "hung" /\ Free /\ Happen([store EXCEPT !.away = ""])

-----------------------------------------------------------------------------
(* The specification *)

\* The store is empty, and no node has read it yet.
Init ==
    /\ store = Empty
    /\ w = [i \in Slots |-> Fresh(<<i, 0>>)]
    /\ left = [crashes |-> Crashes, restarts |-> Restarts, pauses |-> Pauses, rejoins |-> Rejoins,
               finishes |-> Finishes, failures |-> Failures, lost_replies |-> LostReplies, deadlines |-> Deadlines,
               lost_runs |-> LostRuns, hangs |-> Hangs]
    /\ hist = [unconfirmed |-> FALSE, reopened |-> FALSE, stray |-> FALSE]

\* The steps that node i takes by itself, without a timer.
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

\* The faults of node i, and what its workers cause. None of these has to happen.
Mishap(i) ==
    \/ Finish(i)
    \/ Rejoin(i)
    \/ FailForGood(i)
    \/ LoseReply(i)
    \/ TimeOut(i)
    \/ Crash(i)
    \/ Restart(i)
    \/ Pause(i)

\* A step of a node, of a timer, or of the store.
Next ==
    \/ \E i \in Slots : Progress(i)
    \/ \E i \in Slots : LastCallOver(i)
    \/ \E i \in Slots : OthersStay(i)
    \/ \E i \in Slots : Mishap(i)
    \/ LoseRun
    \/ Hang
    \/ AnswerAgain

\* All behaviours, without fairness.
Spec == Init /\ [][Next]_vars

-----------------------------------------------------------------------------
(* Safety. `rallypoint prove dynamic` proves RankUnique, RanksDense, WorldAgree and WorldBounds for any N. *)

\* The nodes that the properties are about. In a mixed group, these are only ours.
Judged == IF Theirs = Slots THEN Slots ELSE Slots \ Theirs

\* The nodes for which next_rendezvous() has returned, and those of them that the properties are about.
AllMembers == {i \in Slots : w[i].pc \in Returned}
Members == AllMembers \cap Judged

\* The nodes that have taken a rank, whether or not they have the address yet.
Ranked == {i \in Slots : w[i].pc \in {"confirm", "gather", "publish", "find"} \cup Returned}

\* The store has lost its data at some time. It then counts rounds from 0 again, so two rounds can have one number.
Lost == left.lost_runs < LostRuns \/ \E i \in Host : w[i].pc = "crashed" \/ w[i].id[2] > 0

\* The store has lost its data, and a rank 0 that was not in the document has published an address.
Strayed == Lost /\ hist.stray

\* Nodes i and j are in the same round. After a loss of the store, that is claimed only of the round in the document: a
\* member of the lost round keeps its rank until it next asks, and a node of the new round may have the same one.
InOneRound(i, j) == w[j].version = w[i].version /\ (Lost => \A k \in {i, j} : ~IsBroken(w[k], store.document))

\* The other members of the round of node i.
Peers(i) == {j \in AllMembers \ {i} : InOneRound(i, j)}

\* The different groups in which these nodes believe themselves to be.
Worlds(slots) == {<<w[i].version, w[i].roster>> : i \in slots}

\* No two nodes of one round have the same rank.
RankUnique == \A i \in Ranked \cap Judged : \A j \in Ranked \ {i} : InOneRound(i, j) => w[i].rank # w[j].rank

\* Each member's rank is below its world size.
RanksDense == \A i \in Members : w[i].rank \in 0 .. (w[i].world - 1)

\* The members of one round have the same world size.
WorldAgree == \A i \in Members : \A j \in Peers(i) : w[i].world = w[j].world

\* Each member's world size is within its own --nnodes.
WorldBounds == \A i \in Members : w[i].world \in MinOf(w[i].id) .. MaxOf(w[i].id)

\* Each member has the address of its own rank 0. This can fail if the store is lost just as rank 0 publishes.
NeverStrayAddress == \A i \in Members : w[i].address[1] = w[i].roster[1]

\* Except in that case, each member has the address of its own rank 0.
AddressOfRank0 == Strayed \/ NeverStrayAddress

\* Each member's address was made for its round, so that its workers find no keys of earlier workers there.
StoreIsFresh == \A i \in Members : w[i].address[2] = w[i].version

\* Our rank 0 publishes its address only after all our nodes in the round have confirmed, with the same exception.
FinalAllConfirmed == Strayed \/ ~hist.unconfirmed

\* At most one group is live. The members of any other are told to rejoin as soon as they ask.
OneLiveVersion == Cardinality(Worlds({i \in Members : ~Told(w[i])})) <= 1

\* No node opens a closed run again, or completes a round in it.
ClosedIsFinal == ~hist.reopened

\* The run is closed only after some workers have finished or failed. A timeout does not close it.
OnlyMembersDecide == store.document.closed => left.finishes < Finishes \/ left.failures < Failures

\* The pc of node x, or the one at which it will be once it has withdrawn.
Destination(x) == IF x.pc = "withdraw" THEN x.then ELSE x.pc

\* The number of our nodes with this destination.
CountAt(pc) == Cardinality({i \in Slots \ Theirs : Destination(w[i]) = pc})

\* Has something happened that lets node x stop at this pc? Each crash and each timeout stops only one node. The
\* settings of PyTorch's nodes are unknown, so they may not fit.
MayStop(x, pc) ==
    CASE pc = "crashed" -> CountAt(pc) <= Crashes - left.crashes
      [] pc = "timed_out" -> CountAt(pc) <= Deadlines - left.deadlines
      [] pc \in {"close", "closed", "overruled"} -> left.finishes + left.failures < Finishes + Failures
      [] pc = "mismatch" -> \E k \in Slots : k \in Theirs \/ MinOf(w[k].id) # MinOf(x.id) \/ MaxOf(w[k].id) # MaxOf(x.id)
      [] OTHER -> FALSE

\* One of our nodes stops trying only for such a cause. Without this invariant, giving up would satisfy NobodyWaits.
StopHasCause == \A i \in Slots \ Theirs : w[i].pc \in Ended \/ IsLeaving(w[i]) => MayStop(w[i], Destination(w[i]))

\* When the job has failed, each member whose workers still run is told so.
FailureIsTold == store.document.outcome = "failed" => \A i \in Members : w[i].pc = "member" => Told(w[i])

-----------------------------------------------------------------------------
(**************************************************************************************************)
(* Fairness. A node that can take a step eventually does, and a member that is told to rejoin     *)
(* does so. Timers are slow compared with requests, so one fires only while no node can take a    *)
(* step. A node need not be started at all, and no fault has to happen.                           *)
(**************************************************************************************************)

\* Node i has not been started yet.
IsOff(i) == w[i].id \notin store.document.beating /\ w[i] = Fresh(w[i].id)

\* Each node that arrives, returns or goes is a reason for one more round.
MostRounds == N - 1 + Crashes + Restarts + 2 * Pauses + Rejoins + Deadlines + LostRuns + Hangs

\* There have been more rounds than reasons.
TooManyRounds == store.document.round > MostRounds

\* A member that is told to rejoin does so. The limit on the rounds keeps the state space of a wrong protocol finite.
MeetAgain(i) ==
    /\ w[i].pc = "member"
    /\ Reaches(i)
    /\ Told(w[i])
    /\ ~TooManyRounds
    /\ Free
    /\ Move(i, store, Reenter(w[i]))

\* This is ENABLED (Progress(i) \/ MeetAgain(i)), written out because TLC's coverage does not start with ENABLED.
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

\* The store does not hang, and no node that has been started can take a step.
Quiet == store.away # "hung" /\ \A i \in Slots : ~IsOff(i) => ~Awake(i)

\* A timer may fire now. If ttls is FALSE, timers fire only in the first round.
TimePasses(ttls) == (store.document.round > 0 => ttls) /\ Quiet

\* The two timers, under that condition.
LastCallEnds(i, ttls) == OwnsLastCall(w[i]) /\ TimePasses(ttls) /\ LastCallOver(i)
OthersHaveStayed(i, ttls) == AwaitsOthers(w[i]) /\ TimePasses(ttls) /\ OthersStay(i)

\* The steps of node i that must eventually happen.
Calm(i, ttls) == Progress(i) \/ MeetAgain(i) \/ LastCallEnds(i, ttls) \/ OthersHaveStayed(i, ttls)

\* These steps, and the faults.
FairNext(ttls) == (\E i \in Slots : Calm(i, ttls) \/ Mishap(i)) \/ LoseRun \/ Hang \/ AnswerAgain

\* A store that hangs answers again, and each node that has been started keeps going.
Fairness(ttls) == WF_vars(AnswerAgain) /\ \A i \in Slots : WF_vars(~IsOff(i) /\ Calm(i, ttls))

\* The specification for the liveness properties.
Fair == Init /\ [][FairNext(TRUE)]_vars /\ Fairness(TRUE)

\* The same without timers after the first round. It shows that a restart need not wait for a last call.
FairWithoutTtl == Init /\ [][FairNext(FALSE)]_vars /\ Fairness(FALSE)

-----------------------------------------------------------------------------
(* Liveness. Each property says that a bad condition does not last forever. *)

\* The run is closed, or the host of its store is dead. No new round is owed then.
Over == store.document.closed \/ store.away = "gone"

\* Some member has a peer in its roster that is not a member of its round.
LacksAMember ==
    LET MembersOf(version) == {w[j].id : j \in {k \in AllMembers : w[k].version = version}}
    IN  ~Over /\ \E i \in Members : ~(Elements(w[i].roster) \subseteq MembersOf(w[i].version))

\* There are members of two groups.
TwoWorlds == ~Over /\ Cardinality(Worlds(Members)) > 1

\* Enough nodes are there, but one of them has not started its workers, and is not a standby of a full round.
SomebodyWaits ==
    LET trying == {i \in Slots : w[i].pc \notin Ended \cup Returned /\ ~IsLeaving(w[i]) /\ ~IsOff(i)}
        running == {i \in AllMembers : w[i].pc # "exchange"}
    IN  /\ ~Over
        /\ Cardinality(trying \cup AllMembers) >= Min
        /\ \E i \in Judged \cap (trying \cup (AllMembers \ running)) :
              Cardinality(running) < Max \/ w[i].id \notin store.document.spares

\* An agent waits at the exit barrier, although no workers of its round run any more. Once a peer has closed the run
\* without a failure, a lost node looks like one that has finished, and only the barrier's own timeout ends the wait.
BarrierStands ==
    \E i \in Members :
        /\ w[i].pc = "barrier"
        /\ ~MayFinish(w[i], store.document)
        /\ \A j \in Slots : w[j].pc \in {"member", "closed"} => w[j].version # w[i].version

\* No member goes on forever with a peer missing.
MembersWhole == []<>~LacksAMember

\* Two groups do not exist side by side forever.
OneWorld == []<>~TwoWorlds

\* If enough nodes are there, each one starts its workers, or becomes a standby of a full round.
NobodyWaits == []<>~SomebodyWaits

\* No agent waits forever at the exit barrier for a peer that will not come.
BarrierEnds == []<>~BarrierStands

\* The nodes do not make one round after another without a reason.
RestartsEnd == store.document.round > 0 ~> ~TooManyRounds

-----------------------------------------------------------------------------
(**************************************************************************************************)
(* No disturbance without a cause. A protocol that ends every round, or gives every member a      *)
(* reason to restart, has all the properties above. These rule it out. Those of the form          *)
(* [][A]_vars are action properties: each step must satisfy A.                                    *)
(**************************************************************************************************)

\* Is node i a running participant of the document's round, which has taken its rank there or is about to?
TakesPart(i) ==
    LET d == store.document
    IN  /\ w[i].id \in Inside(d) \ store.silent
        /\ IF i \in Ranked THEN w[i].version = d.round /\ Elements(w[i].roster) = Inside(d) /\ w[i].then = ""
           ELSE w[i].pc \in {"wait", "enter", "complete"} /\ w[i].version # d.round

\* The run is open, its round is complete, and each node with which it was completed takes part. No node has found one
\* of them silent, as it may have during a pause that is over. A round with one of PyTorch's nodes does not count.
IsHealthy ==
    LET d == store.document
    IN  /\ d.complete /\ ~d.closed
        /\ Cardinality({i \in Slots \ Theirs : TakesPart(i)}) = d.size /\ Count(d) = d.size
        /\ \A i \in Slots : w[i].seen.lost \cap Inside(d) = {}

\* The number of the healthy round, and that of the complete one, or -1 if there is none.
HealthyRound == IF IsHealthy THEN store.document.round ELSE -1
CompleteRound == IF store.document.complete THEN store.document.round ELSE -1

\* Does the step use up a fault or a choice of one of these kinds?
Spends(kinds) == \E kind \in kinds : left'[kind] < left[kind]

\* The workers of some node have finished or failed.
WorkersHaveEnded == left.finishes + left.failures < Finishes + Failures

\* A healthy round stays so until a participant dies, stalls, gives up or is asked to rejoin, the workers of one fail or
\* those of all finish, the store hangs or is lost, the run is closed on request, or a member makes room for a newcomer.
RoundStays ==
    [][IsHealthy /\ HealthyRound' # HealthyRound =>
          \/ Spends({"crashes", "pauses", "deadlines", "rejoins", "failures", "lost_runs"})
          \/ Cardinality(OfRound(store, store.document.round).done) >= store.document.size
          \/ store.away = "hung"
          \/ store'.document.closed /\ WorkersHaveEnded
          \/ \E i \in Slots : MeetAgain(i)]_vars

\* The nodes that the document lists as waiting, and that are alive or have yet to be found lost.
Waiters ==
    (store.document.waiting \ Inside(store.document))
        \cap (store.silent \cup {w[i].id : i \in {k \in Slots : w[k].pc \notin Ended}})

\* A member of a healthy round is told only of the nodes that wait, if there is room for them, and its shutdown() closes
\* the run. A member whose job has failed, or goes on without it, is told to stop waiting for its peers.
AnswersAreTrue ==
    \A i \in AllMembers \ Theirs :
        LET d == store.document
            r == ResultsOf(w[i])
        IN  /\ IsHealthy /\ w[i].id \in Inside(d) =>
                  /\ r.num_nodes_waiting = IF Count(d) < MaxOf(w[i].id) THEN Cardinality(Waiters) ELSE 0
                  /\ ~r.is_round_over /\ ~r.should_abort_wait /\ ~r.is_closed /\ r.shutdown_closes
            /\ d.outcome = "failed" \/ w[i].id \notin Inside(d) => r.is_round_over /\ r.should_abort_wait

\* May node x skip the last call? It must come from an earlier round, and know of no node that has yet to enter.
MaySkipLastCall(x) ==
    LET d == WithoutLost(x, x.seen)
    IN  (Lost \/ d.round > 0) /\ x.id \in x.expected /\ x.expected \cup d.beating \subseteq Inside(d)

\* Only the timer or the return of all former members ends a last call. Nothing else completes a round that is not full.
LastCallIsKept ==
    [][/\ \A i \in Slots \ Theirs :
             w'[i].pc = "complete" /\ w'[i] # w[i] => LastCallOver(i) \/ MaySkipLastCall(w'[i])
       /\ (/\ CompleteRound' \notin {-1, CompleteRound}
           /\ \A i \in Slots : store'.document.size \in 1 .. (MaxOf(w[i].id) - 1)) =>
             \E i \in Slots : w[i].pc = "complete"]_vars

\* One of our nodes finds the run closed only if it is. A node that closes the run goes on until that is done, with its
\* own outcome if it is the first or has failed, unless it dies or times out. It is overruled only if its round is
\* broken. Until some node has asked to close the run, StopHasCause says all this.
CloseTakesEffect ==
    [][WorkersHaveEnded =>
          \A i \in Slots \ Theirs :
             w'[i].pc # w[i].pc /\ (w[i].pc = "close" \/ w'[i].pc = "closed") /\ ~Spends({"crashes", "deadlines"}) =>
                 IF Destination(w'[i]) = "overruled"
                 THEN w[i].outcome # "" /\ IsBroken(w[i], WithoutLost(w[i], FullView(w[i]))) = TRUE
                 ELSE /\ store'.document.closed
                      /\ (store.document.closed /\ w[i].outcome # "failed") \/ store'.document.outcome = w[i].outcome]_vars

-----------------------------------------------------------------------------
(* Each of these must be violated. Its counterexample shows that the properties above are checked in such a state. *)

\* Violated when a later round has more than one node.
NeverGrown == \A i \in Slots : w[i].pc = "member" /\ w[i].version > 0 => w[i].world = 1

\* Violated when a node becomes a standby.
NeverSpare == store.document.spares = {}

\* Violated when members of an old and of a new round exist at once.
NeverTwoVersions == ~TwoWorlds

\* Violated when an exchange of ranks is interrupted.
NeverLetGo == \A i \in Slots : w[i].then # "wait"

\* Violated when a node gives up because the others' settings do not fit.
NeverMismatch == \A i \in Slots : w[i].pc # "mismatch"

\* Violated when a job goes on without a member that wanted to close it.
NeverOverruled == \A i \in Slots : w[i].pc # "overruled"

\* Violated when a job fails while it still has a member.
NeverFailureHeard == store.document.outcome = "failed" => Members = {}

\* Violated when two nodes are members of one round after a loss of the store.
NeverMetAnew == Lost => \A i \in Members : Peers(i) = {}
=============================================================================
