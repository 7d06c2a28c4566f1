---------------------------- MODULE Rendezvous3 ----------------------------
(**************************************************************************************************)
(* The rendezvous on etcd's v3 API: the protocol of the backend rallypoint-etcd3. PyTorch's nodes *)
(* cannot take part in it.                                                                        *)
(*                                                                                                *)
(* A node is one torchrun agent. It has one etcd lease, and all keys that it writes expire with   *)
(* that lease, so a dead node leaves nothing behind. A round, here called a version, is one       *)
(* attempt to form a group of Min to Max nodes. It has a document, which only its leader writes.  *)
(* Without faults it goes like this:                                                              *)
(*                                                                                                *)
(*   1. Each node gets a lease (Grant) and registers a key (Join). The first one also creates the *)
(*      document, with the status "joinable", and so is the leader and rank 0.                    *)
(*   2. The leader watches the registrations (Gather). When Max nodes are there, or Min nodes at  *)
(*      the end of a timer, the last call, it writes the list of members, in the order of their   *)
(*      registration. The document is now "frozen" (Freeze).                                      *)
(*   3. Each other node on the list sees that (Wait), and confirms this very list (Confirm).      *)
(*   4. When all have confirmed, the leader makes the document "final" (Finalise). If it loses    *)
(*      one of them before that, it makes the document joinable again (Thaw).                     *)
(*   5. Each node on the list sees the final document, and is a member: next_rendezvous() returns *)
(*      its position on the list as its rank.                                                     *)
(*                                                                                                *)
(* A node that comes too late stays registered. The leader tells the members how many nodes wait, *)
(* and deletes the document when a member is lost (Tend). To rejoin, a member revokes its lease   *)
(* (Leave) and starts again at step 1. The document expires with the leader's lease, and the next *)
(* node to register opens a new version. The number of a version is the etcd revision that        *)
(* created its document, so no number is used twice. A key with a lease of its own, the closed    *)
(* mark, ends the run and says how the job has ended.                                             *)
(*                                                                                                *)
(* The write that makes a version final also has the address at which rank 0 serves the workers'  *)
(* store (Addresses). A write whose reply is lost stays in flight, and may arrive at any later    *)
(* time (LoseReply, Arrive). So may the grant of a node's lease (DelayGrant). Faults are steps,   *)
(* and a constant limits the number of each kind.                                                 *)
(*                                                                                                *)
(* The module abstracts from the following:                                                       *)
(*                                                                                                *)
(*   - One step is one request to etcd, together with the node's local work before and after it.  *)
(*     A read without a reply is repeated, so it needs no step.                                   *)
(*   - A watch is one step, which returns the keys as they are now. A real one may tell of an     *)
(*     earlier state, which only Rendezvous3Trace allows.                                         *)
(*   - Renewing a lease is no step. A renewal that comes too late is LoseLease. The grant of a    *)
(*     closed mark's lease is never late, which would only leave a lease without a key.           *)
(*   - A member's question is no step. MembershipStatus answers it from etcd's current state.     *)
(*   - A node that is shut down revokes its lease. Here that is Crash, and then ExpireLease.      *)
(*   - Time is not modelled: any timeout may fire at any moment. Liveness assumes that timeouts   *)
(*     fire only when no node can act.                                                            *)
(*   - An address is the name of its node, and rank 0 can always serve. The workers' store and a  *)
(*     version's extra data are left out.                                                         *)
(*   - etcd is one linearizable store, without endpoints, users or quotas. Nobody restores a      *)
(*     backup, and other programs write nothing.                                                  *)
(*   - The agent, which decides when to rejoin and can end or extend a last call, is in Job.      *)
(*                                                                                                *)
(* To read the module, begin with the types, then Apply (etcd), Dispatch (any node) and           *)
(* DecideAsLeader, then the actions and the invariants. Throughout, d is a document, s a store, v *)
(* a view of it, r a request, x the state of a node, and i its slot. Rendezvous3Meeting shows     *)
(* that this module implements Meeting. The Python model in model/etcd3/ has the same state       *)
(* graph.                                                                                         *)
(**************************************************************************************************)
EXTENDS Integers, Sequences, FiniteSets

CONSTANTS
    N,                  \* the number of nodes. Each has a slot from 0 to N - 1, which it keeps when it is restarted
    Min, Max,           \* the bounds of the world size, as in --nnodes=Min:Max
    Others,             \* the slots of the nodes that were started with another --nnodes,
    OtherMin, OtherMax, \* and their bounds
    Addresses           \* whether rank 0 puts its address into the final document, as it does in a real job

\* How often each of these may happen in one behaviour.
CONSTANTS
    Crashes,            \* a node dies
    Restarts,           \* a dead node is started again
    LostReplies,        \* a write gets no reply, and stays in flight
    LateGrants,         \* the grant of a node's lease gets no reply, and stays in flight
    Expiries,           \* the closed mark expires
    LostLeases,         \* the lease of a live node expires
    Rejoins,            \* an agent calls next_rendezvous() again
    Closes,             \* a node starts to close the run
    Deadlines,          \* a node's rendezvous times out
    Compactions,        \* etcd cancels a watch, because it has compacted its history
    LostRuns            \* all keys of the run are deleted

VARIABLES
    store,              \* the keys and leases in etcd: see StoreType
    late,               \* the set of writes that are still in flight: see RequestType
    w,                  \* w[i] is the state of the node in slot i: see NodeType
    left,               \* how many faults and choices of each kind may still happen
    hist                \* what the invariants need to know about the past: see HistoryType

vars == <<store, late, w, left, hist>>

ASSUME Min \in 1 .. Max /\ OtherMin \in 1 .. OtherMax

\* The nodes are numbered by their slots.
Slots == 0 .. (N - 1)

\* No value, and also the empty sequence.
None == <<>>

\* The elements of a sequence, its first n elements, and the position of an element in it.
Elements(s) == {s[k] : k \in DOMAIN s}
First(s, n) == IF Len(s) <= n THEN s ELSE SubSeq(s, 1, n)
PlaceOf(s, id) == CHOOSE k \in DOMAIN s : s[k] = id

\* The --nnodes of this node.
MinOf(id) == IF id[1] \in Others THEN OtherMin ELSE Min
MaxOf(id) == IF id[1] \in Others THEN OtherMax ELSE Max

\* Do two nodes have the same --nnodes? Only then may they form a group.
Agree(id, other) == MinOf(id) = MinOf(other) /\ MaxOf(id) = MaxOf(other)

\* The values of pc at which a node has no request to send. It is "overruled" if it wanted to close a run that goes on
\* without it, and has a "mismatch" if the leader has another --nnodes.
Ended == {"member", "closed", "overruled", "timed_out", "mismatch", "crashed"}

\* The values of pc at which a node gives up its lease or closes the run, and so is not waiting for a round.
Between == {"leave", "close_read", "close_grant", "close"}

-----------------------------------------------------------------------------
(* Types *)

\* The name of a node is <<its slot, how often it has rejoined or been restarted>>. It also names the node's lease.
NodeId == Slots \X Nat

\* The lease of a closed mark is named by its author's name, with a 0 appended.
MarkLease == Slots \X Nat \X {0}

\* The document of a version. Revisions count only the writes to the document, because no decision needs the others.
DocumentType ==
    [status : {"absent", "joinable", "frozen", "final", "unseen"},      \* "unseen" occurs only in NoView
     created : Nat,                             \* the revision at which it was created
     modified : Nat,                            \* the revision of its last write
     leader : {None} \cup NodeId,
     members : Seq(NodeId),                     \* the members in the order of their ranks; empty while it is joinable
     address : {None} \cup NodeId,              \* the address of rank 0, once it is final
     waiting : Nat]                             \* how many nodes wait to be admitted

\* The closed mark is <<its lease, the job's outcome, the version in which the job has ended>>.
MarkType == {None} \cup (MarkLease \X STRING \X Int)

\* The keys and leases of the run.
StoreType ==
    [rev : Nat,                                 \* etcd's current revision
     doc : DocumentType,
     closed : MarkType,
     workers : Seq(NodeId),                     \* the registered nodes, in the order of their registration
     asked : SUBSET NodeId,                     \* those that have registered since the document was created
     confirmed : SUBSET (NodeId \X Nat),        \* pairs <<node, the revision of the list that it has confirmed>>
     leases : SUBSET (NodeId \cup MarkLease)]

\* A write. "join" registers a node, "write" and "drop" replace and delete the document, "confirm" confirms its list,
\* "grant" and "revoke" begin and end a lease, and "close" writes the closed mark.
RequestType ==
    [what : {"join", "write", "drop", "confirm", "grant", "revoke", "close"},
     by : {None} \cup NodeId,                   \* the node whose lease it uses
     rev : Nat,                                 \* the revision that the document must still have
     doc : DocumentType,                        \* the new document
     outcome : STRING]                          \* the outcome for the closed mark

\* The local state of a node.
NodeType ==
    [id : NodeId,
     pc : STRING,                               \* what it does next; each value has an action, or is in Ended
     seen : [doc : DocumentType, workers : Seq(NodeId), asked : SUBSET NodeId, confirmed : SUBSET (NodeId \X Nat)],
                                                \* the keys that it watches, as it saw them last
     version : Nat,                             \* the number of the version that it is in or waits behind, or 0
     rank : Int,                                \* its rank as a member, or -1
     world : Nat,                               \* the number of members, or 0
     lease : {None} \cup NodeId,                \* the lease that it renews
     address : {None} \cup NodeId,              \* the address of rank 0 that it has got as a member
     then : STRING,                             \* its pc after "leave"
     outcome : STRING]                          \* the outcome with which it closes the run, or has found it closed

\* What has happened when versions became final. No action depends on it.
HistoryType ==
    [published : Nat,                           \* the highest number of a final version
     reused : BOOLEAN,                          \* a final version had a number that was not higher
     unconfirmed : BOOLEAN,                     \* a version became final before all had confirmed
     reopened : BOOLEAN]                        \* a version became final in a closed run

\* A document has members exactly if it is frozen or final, and its leader is the first. Each node's fields are in
\* range.
WellFormed ==
    /\ store.doc.status \in {"absent", "joinable", "frozen", "final"}
    /\ store.doc.modified <= store.rev
    /\ store.doc.status \in {"frozen", "final"} <=> store.doc.members # <<>>
    /\ store.doc.members # <<>> => store.doc.members[1] = store.doc.leader
    /\ \A i \in Slots :
          /\ w[i].id \in {i} \X Nat
          /\ w[i].rank >= -1
          /\ w[i].outcome \in {"", "succeeded", "failed"}

\* Each variable has its type.
TypeOK ==
    /\ store \in StoreType
    /\ late \subseteq RequestType
    /\ w \in [Slots -> NodeType]
    /\ \A kind \in DOMAIN left : left[kind] \in Nat
    /\ hist \in HistoryType
    /\ WellFormed

-----------------------------------------------------------------------------
(* What etcd does with a request *)

\* What a node reads if there is no document.
NoDoc == [status |-> "absent", created |-> 0, modified |-> 0, leader |-> None, members |-> <<>>,
          address |-> None, waiting |-> 0]

\* The number of a version.
Number(d) == d.created

\* The lease of the closed mark that this node writes.
ClosingLease(id) == Append(id, 0)

\* The outcome in a closed mark that says neither how the job has ended nor in which version. See MarkingUnseen.
Untold == "untold"

\* A write request: see RequestType.
Request(what, by, rev, doc) == [what |-> what, by |-> by, rev |-> rev, doc |-> doc, outcome |-> Untold]

\* The lease of the closed mark, if there is one.
MarkBy(s) == IF s.closed = None THEN None ELSE s.closed[1]

\* Add a node's key, unless it is there. If there is a document, the node has now asked to be in that version.
Register(s, id) ==
    [s EXCEPT !.workers = IF id \in Elements(@) THEN @ ELSE Append(@, id),
              !.asked = IF s.doc = NoDoc THEN @ ELSE @ \cup {id}]

\* Write the document, and give it its revisions.
PutDoc(s, d) ==
    [s EXCEPT !.rev = @ + 1,
              !.doc = [d EXCEPT !.created = IF s.doc = NoDoc THEN s.rev + 1 ELSE s.doc.created, !.modified = s.rev + 1]]

\* Delete the document.
DropDoc(s) == [s EXCEPT !.doc = NoDoc, !.asked = {}]

\* The document is written under its leader's lease, so a dead leader blocks nobody.
DocumentLease(leader) == leader

\* A lease expires or is revoked, and etcd deletes all keys that were written under it.
EndLease(s, lease) ==
    LET after == [s EXCEPT !.leases = @ \ {lease},
                           !.workers = SelectSeq(@, LAMBDA id : id # lease),
                           !.asked = @ \ {lease},
                           !.confirmed = {c \in @ : c[1] # lease},
                           !.closed = IF MarkBy(s) = lease THEN None ELSE @]
    IN  IF DocumentLease(s.doc.leader) = lease THEN DropDoc(after) ELSE after

\* There is no document, so a node may create one.
Vacant(s) == s.doc = NoDoc

\* The run is not closed.
Open(s) == s.closed = None

\* The document is still the one that the author of the request has seen.
Unchanged(s, r) == s.doc.modified = r.rev

\* The revision with which the leader's writes compare.
Rev(d) == d.modified

\* Does the condition of the request's transaction hold? A failure may overwrite a closed mark, but no other outcome
\* may.
Holds(s, r) ==
    CASE r.what = "join" -> Vacant(s) /\ Open(s)
      [] r.what = "write" -> Unchanged(s, r) /\ Open(s)
      [] r.what \in {"confirm", "drop"} -> Unchanged(s, r)
      [] r.what = "close" /\ r.outcome # Untold -> s.doc.modified = r.rev /\ (r.outcome = "failed" \/ s.closed = None)
      [] OTHER -> TRUE

\* Does the request fail because it writes under a lease that no longer exists?
NoLease(s, r) ==
    CASE r.what = "join" -> r.by \notin s.leases
      [] r.what = "confirm" -> Holds(s, r) /\ r.by \notin s.leases
      [] r.what = "write" -> Holds(s, r) /\ DocumentLease(r.by) \notin s.leases \cup {None}
      [] r.what = "close" -> Holds(s, r) /\ ClosingLease(r.by) \notin s.leases
      [] OTHER -> FALSE

\* The store after the request.
Apply(s, r) ==
    IF NoLease(s, r) THEN s
    ELSE CASE r.what = "grant" -> [s EXCEPT !.leases = @ \cup {r.by}]
           [] r.what = "revoke" -> EndLease(s, r.by)
           [] r.what = "close" ->
                LET version == IF r.outcome = Untold THEN -1 ELSE IF s.doc = NoDoc THEN 0 ELSE Number(s.doc)
                IN  IF Holds(s, r) THEN [s EXCEPT !.closed = <<ClosingLease(r.by), r.outcome, version>>] ELSE s
           [] r.what = "join" -> IF Holds(s, r) THEN PutDoc(Register(s, r.by), r.doc) ELSE Register(s, r.by)
           [] r.what = "write" -> IF Holds(s, r) THEN PutDoc(s, r.doc) ELSE s
           [] r.what = "drop" -> IF Holds(s, r) THEN DropDoc(s) ELSE s
           [] r.what = "confirm" ->
                IF Holds(s, r) THEN [s EXCEPT !.confirmed = {c \in @ : c[1] # r.by} \cup {<<r.by, r.rev>>}] ELSE s

-----------------------------------------------------------------------------
(* How a node decides. These operators change no variable. *)

\* What the leader watches: the document, and the keys of all nodes.
View(s) == [doc |-> s.doc, workers |-> s.workers, asked |-> s.asked, confirmed |-> s.confirmed]

\* What the other nodes watch: only the document.
RunView(s) == [doc |-> s.doc, workers |-> <<>>, asked |-> {}, confirmed |-> {}]

\* The view of a node that must read before it waits.
NoView == RunView([doc |-> [NoDoc EXCEPT !.status = "unseen"]])

\* A node that has just been started, or starts over.
Fresh(id) == [id |-> id, pc |-> "grant", seen |-> NoView, version |-> 0, rank |-> -1, world |-> 0,
              lease |-> None, address |-> None, then |-> "", outcome |-> ""]

\* A node takes a new name when it rejoins or is restarted.
NextId(x) == <<x.id[1], x.id[2] + 1>>

\* The node at another pc. It keeps only its name, its lease and the address.
At(x, pc) == [Fresh(x.id) EXCEPT !.pc = pc, !.lease = x.lease, !.address = x.address]

\* The node goes on at the pc then. It revokes its lease first, so that its peers need not wait for the TTL.
Leaving(x, then) == IF x.lease = None THEN At(x, then) ELSE [At(x, "leave") EXCEPT !.then = then]

\* The outcome of the job, as the closed mark has it.
Told(s) == IF s.closed[2] = Untold THEN "" ELSE s.closed[2]

\* The node has found the run closed.
EndAsClosed(x, s) == [Leaving(x, "closed") EXCEPT !.outcome = Told(s)]

\* The central decision: what a node does next, after it has read the store s.
Dispatch(x, s) ==
    LET d == s.doc
        here == [At(x, "wait") EXCEPT !.version = Number(d)]
    IN  IF s.closed # None THEN EndAsClosed(x, s)
        \* There is no version, or a new one for which the node must register again.
        ELSE IF d = NoDoc \/ x.version \notin {0, Number(d)} THEN At(x, "join")
        ELSE IF d.leader = x.id /\ d.status # "final" THEN [here EXCEPT !.pc = "gather"]
        ELSE IF d.status = "final" /\ x.id \in Elements(d.members)
             THEN [here EXCEPT !.pc = "member", !.rank = PlaceOf(d.members, x.id) - 1, !.world = Len(d.members),
                               !.address = d.address]
        \* The leader has another --nnodes. It may be dead, so the node waits.
        ELSE IF ~Agree(x.id, d.leader) THEN [here EXCEPT !.pc = "foreign", !.seen = RunView(s)]
        ELSE IF d.status = "frozen" /\ x.id \in Elements(d.members)
             THEN [here EXCEPT !.pc = "confirm", !.seen = RunView(s)]
        ELSE [here EXCEPT !.seen = RunView(s)]

\* Has the node registered since this version was opened? If not, it is still a member of the previous one.
AskedAnew(id, v) == id \in v.asked

\* The nodes that leader x can admit, in the order of their future ranks.
Candidates(x, v) ==
    LET Asks(id) == id # x.id /\ Agree(x.id, id) /\ AskedAnew(id, v)
    IN  <<x.id>> \o SelectSeq(v.workers, Asks)

\* The nodes on the list of members whose keys are gone.
LostMembers(v) == Elements(v.doc.members) \ Elements(v.workers)

\* The positions on the list whose nodes have not confirmed it yet. The leader need not confirm.
Unconfirmed(v) ==
    {k \in 2 .. Len(v.doc.members) : <<v.doc.members[k], v.doc.modified>> \notin v.confirmed}

\* What the leader does next, after it has read the store s. It freezes a full version, thaws one that has lost a node,
\* makes one final that all have confirmed, and otherwise waits.
DecideAsLeader(x, s) ==
    LET d == s.doc
        here == [At(x, "gather") EXCEPT !.seen = View(s), !.version = Number(d)]
    IN  IF s.closed # None \/ d = NoDoc \/ d.leader # x.id \/ d.status = "final" THEN Dispatch(x, s)
        ELSE IF d.status = "joinable" /\ Len(Candidates(x, s)) >= MaxOf(x.id) THEN [here EXCEPT !.pc = "freeze"]
        ELSE IF d.status = "frozen" /\ LostMembers(s) # {} THEN [here EXCEPT !.pc = "thaw"]
        ELSE IF d.status = "frozen" /\ Unconfirmed(s) = {} THEN [here EXCEPT !.pc = "finalise"]
        ELSE here

\* The leader runs the timer for the last call while it has at least Min candidates.
OwnsLastCall(x) ==
    /\ x.pc = "gather"
    /\ x.seen.doc.status = "joinable"
    /\ Len(Candidates(x, x.seen)) >= MinOf(x.id)

\* The request that closes the run without comparing anything. It is used only if the rule Marking is replaced.
MarkingUnseen(x) == Request("close", x.id, 0, NoDoc)

\* The request that closes the run with the job's outcome, unless the document has changed since the node read it.
Marking(x) ==
    IF x.seen = NoView THEN MarkingUnseen(x)
    ELSE [Request("close", x.id, x.seen.doc.modified, NoDoc) EXCEPT !.outcome = x.outcome]

\* The next write of a node, for each pc at which it writes.
Want(x) ==
    LET d == x.seen.doc
        Write(after) == Request("write", x.lease, Rev(d), [after EXCEPT !.created = 0, !.modified = 0])
    IN  CASE x.pc = "join" -> Request("join", x.lease, 0, [NoDoc EXCEPT !.status = "joinable", !.leader = x.id])
          [] x.pc = "confirm" -> Request("confirm", x.lease, d.modified, NoDoc)
          [] x.pc = "freeze" ->
                Write([d EXCEPT !.status = "frozen", !.members = First(Candidates(x, x.seen), MaxOf(x.id))])
          [] x.pc = "thaw" -> Write([d EXCEPT !.status = "joinable", !.members = <<>>])
          [] x.pc = "finalise" -> Write([d EXCEPT !.status = "final", !.address = IF Addresses THEN x.id ELSE None])
          [] x.pc = "leave" -> Request("revoke", x.lease, 0, NoDoc)
          [] x.pc = "close" -> Marking(x)

\* Was the run closed for this member's own version, and not for a failure? Then its workers may finish.
MayFinish(x) == store.closed # None /\ store.closed[2] # "failed" /\ store.closed[3] \in {-1, x.version}

\* The number of waiting nodes that the leader publishes. A full version has none, so a standby restarts nobody.
Waiting(x) ==
    IF Len(store.doc.members) >= MaxOf(x.id) THEN 0
    ELSE Cardinality(Elements(Candidates(x, store)) \ Elements(store.doc.members))

\* The write that a member makes in the background, as a set of at most one request. The leader deletes a version that
\* has lost a member, and keeps the number of waiting nodes up to date. Any member revokes its lease if a late
\* registration has put it into a new version that it knows nothing of.
Upkeep(x) ==
    LET d == store.doc
    IN  IF x.pc # "member" THEN {}
        ELSE IF d.status # "final" /\ x.id \in {d.leader} \cup Elements(d.members)
             THEN {Request("revoke", x.lease, 0, NoDoc)}
        ELSE IF d.leader # x.id THEN {}
        ELSE IF LostMembers(store) # {} THEN {Request("drop", None, Rev(d), NoDoc)}
        ELSE IF Waiting(x) = d.waiting \/ store.closed # None THEN {}
        ELSE {Request("write", x.lease, Rev(d), [d EXCEPT !.waiting = Waiting(x), !.created = 0, !.modified = 0])}

\* A member whose version is over is told that one node waits, which makes its agent rejoin.
Stale == 1

\* The document does not give the member its rank, so it is another version with the same number.
IsSetBack(x) == x.rank + 1 \notin DOMAIN store.doc.members \/ store.doc.members[x.rank + 1] # x.id

\* What num_nodes_waiting() returns to a member. Any number above 0 makes its agent stop the workers and rejoin.
MembershipStatus(x) ==
    LET d == store.doc
    IN  IF store.closed # None /\ store.closed[2] = "failed" THEN 1
        ELSE IF x.pc = "closed" \/ MayFinish(x) THEN 0
        ELSE IF d = NoDoc \/ Number(d) # x.version THEN Stale
        ELSE IF IsSetBack(x) THEN 1
        ELSE d.waiting

\* Is the member told to rejoin for another reason than the nodes that wait?
IsRoundOver(x) ==
    /\ MembershipStatus(x) > 0
    /\ \/ store.closed # None /\ store.closed[2] = "failed"
       \/ store.doc = NoDoc \/ Number(store.doc) # x.version \/ IsSetBack(x)

\* Should a member stop waiting for its peers, because the job has ended or goes on without it?
ShouldAbortWait(x) ==
    IF store.closed # None THEN ~MayFinish(x) ELSE store.doc.status = "final" /\ Number(store.doc) # x.version

\* The run is closed.
IsClosed == store.closed # None

\* Does the job go on without this member? Its round is lost, and enough other nodes are alive for the next one.
IsLeftBehind(x) ==
    Cardinality(Elements(store.workers) \ {x.id}) >= MinOf(x.id) /\ IsRoundOver(x) /\ x.version # 0 /\ ShouldAbortWait(x)

\* Does shutdown() close the run? It never does so for a node that waits, has given up, has left, or was left behind.
\* A handler that has not tried to join closes it, too: see StartClosing.
ShutdownCloses(x) == x.pc = "member" /\ ~MayFinish(x) /\ ~IsLeftBehind(x)

\* What the calls of node x return that are no steps. The result of next_rendezvous() is in x itself.
ResultsOf(x) ==
    LET hasRound == x.pc \in {"member", "closed"}
    IN  [num_nodes_waiting |-> IF hasRound THEN MembershipStatus(x) ELSE store.doc.waiting,
         is_round_over |-> hasRound /\ IsRoundOver(x),
         should_abort_wait |-> hasRound /\ x.version # 0 /\ ShouldAbortWait(x),
         is_closed |-> IsClosed,
         shutdown_closes |-> ShutdownCloses(x)]

\* This is no part of the state. Wherever TLC's graph is compared with the model's, so is this value in each state.
PublicResults == [i \in Slots |-> ResultsOf(w[i])]

-----------------------------------------------------------------------------
(* What the actions are made of *)

\* Node i becomes x.
Become(i, x) == w' = [w EXCEPT ![i] = x]

\* The step uses up one of the allowed faults or choices of this kind.
Pay(what) == left[what] > 0 /\ left' = [left EXCEPT ![what] = @ - 1]

\* The step does not touch etcd.
Quietly == UNCHANGED <<store, late, hist>>

\* The version is frozen, and each member whose key is still there has confirmed its list.
AllConfirmed(s) ==
    /\ s.doc.status = "frozen"
    /\ \A k \in 2 .. Len(s.doc.members) :
          s.doc.members[k] \in Elements(s.workers) => <<s.doc.members[k], s.doc.modified>> \in s.confirmed

\* The store becomes s. If that makes a version final, the history records how.
Becomes(s) ==
    /\ store' = s
    /\ hist' =
        IF s.doc.status # "final" \/ store.doc.status = "final" THEN hist
        ELSE [published |-> IF Number(s.doc) > hist.published THEN Number(s.doc) ELSE hist.published,
              reused |-> hist.reused \/ Number(s.doc) <= hist.published,
              unconfirmed |-> hist.unconfirmed \/ ~AllConfirmed(store),
              reopened |-> hist.reopened \/ store.closed # None]

\* Node i sends its next write, and becomes then. If its lease is gone, it starts over instead.
Writes(i, then) ==
    /\ Becomes(Apply(store, Want(w[i])))
    /\ Become(i, IF NoLease(store, Want(w[i])) THEN Fresh(w[i].id) ELSE then)
    /\ UNCHANGED <<late, left>>

\* etcd grants a lease to node i, which becomes then.
Granted(i, lease, then) ==
    /\ store' = [store EXCEPT !.leases = @ \cup {lease}]
    /\ Become(i, then)
    /\ UNCHANGED <<late, left, hist>>

-----------------------------------------------------------------------------
(* The actions of a node *)

\* The node gets its lease.
Grant(i) == w[i].pc = "grant" /\ Granted(i, w[i].id, [At(w[i], "join") EXCEPT !.lease = w[i].id])

\* The node registers. If there is no document, the same transaction creates one, with this node as the leader.
Join(i) == w[i].pc = "join" /\ Writes(i, Dispatch(w[i], Apply(store, Want(w[i]))))

\* A node on the frozen list confirms it.
Confirm(i) == w[i].pc = "confirm" /\ Writes(i, [w[i] EXCEPT !.pc = "wait"])

\* The leader writes the list of members.
Freeze(i) == w[i].pc = "freeze" /\ Writes(i, [w[i] EXCEPT !.pc = "look"])

\* The leader discards a list that has lost a node.
Thaw(i) == w[i].pc = "thaw" /\ Writes(i, [w[i] EXCEPT !.pc = "look"])

\* The leader makes the version final.
Finalise(i) == w[i].pc = "finalise" /\ Writes(i, [w[i] EXCEPT !.pc = "look"])

\* The node revokes its lease.
Leave(i) == w[i].pc = "leave" /\ Writes(i, [w[i] EXCEPT !.pc = w[i].then, !.then = "", !.lease = None])

\* A node that closes the run gets a lease for the closed mark, which must outlive its own.
CloseGrant(i) == w[i].pc = "close_grant" /\ Granted(i, ClosingLease(w[i].id), [w[i] EXCEPT !.pc = "close"])

\* What a node that wants to close the run does after a read. It is done if the run is closed, except that a failure
\* overwrites another outcome. It is overruled if the others have formed a version without it.
OnCloseRead(x, s) ==
    IF s.closed # None /\ (x.outcome # "failed" \/ s.closed[2] = "failed") THEN EndAsClosed(x, s)
    ELSE IF x.outcome # "" /\ s.doc.status = "final" /\ Number(s.doc) # x.version THEN Leaving(x, "overruled")
    ELSE [x EXCEPT !.pc = "close_grant", !.seen = RunView(s)]

\* A node that wants to close the run reads the document and the closed mark.
CloseRead(i) == w[i].pc = "close_read" /\ Become(i, OnCloseRead(w[i], store)) /\ Quietly /\ UNCHANGED left

\* The node writes the closed mark. If the mark's lease has expired or the document has changed, it tries again.
Close(i) ==
    /\ w[i].pc = "close"
    /\ Becomes(Apply(store, Want(w[i])))
    /\ Become(i, IF NoLease(store, Want(w[i])) THEN [w[i] EXCEPT !.pc = "close_grant"]
                 ELSE IF Holds(store, Want(w[i])) THEN [Leaving(w[i], "closed") EXCEPT !.outcome = w[i].outcome]
                 ELSE [w[i] EXCEPT !.pc = "close_read", !.seen = NoView])
    /\ UNCHANGED <<late, left>>

\* Does the node's watch return? It does if the node has no view, the run is closed, or the watched keys have changed.
Woken(x) ==
    ~(/\ x.seen # NoView
      /\ store.closed = None
      /\ x.seen = IF x.pc \in {"gather", "look"} THEN View(store) ELSE RunView(store))

\* The watch of node i returns, and the node becomes then.
Awaits(i, then) == Woken(w[i]) /\ Become(i, then) /\ Quietly /\ UNCHANGED left

\* A node that is not the leader sees the document change.
Wait(i) == w[i].pc = "wait" /\ Awaits(i, Dispatch(w[i], store))

\* A node that has found a leader with another --nnodes sees the document change.
AwaitOthers(i) == w[i].pc = "foreign" /\ Awaits(i, Dispatch(w[i], store))

\* The leader sees a node register, confirm or disappear.
Gather(i) == w[i].pc = "gather" /\ Awaits(i, DecideAsLeader(w[i], store))

\* The leader sees the result of its own write.
Look(i) == w[i].pc = "look" /\ Awaits(i, DecideAsLeader(w[i], store))

\* A member makes its background write.
Tend(i) == \E r \in Upkeep(w[i]) : Becomes(Apply(store, r)) /\ UNCHANGED <<late, w, left>>

\* A member notices that a peer has closed the run, and that its own workers may finish.
SeeClosed(i) ==
    /\ w[i].pc = "member" /\ MayFinish(w[i])
    /\ Become(i, [At(w[i], "closed") EXCEPT !.version = w[i].version])
    /\ Quietly /\ UNCHANGED left

\* The node is waiting for a round, but its lease has expired.
LeaseLost(x) == x.lease # None /\ x.lease \notin store.leases /\ x.pc \notin Ended \cup Between

\* The node notices that its lease has expired, and starts over.
SeeLeaseLost(i) == LeaseLost(w[i]) /\ Become(i, Fresh(w[i].id)) /\ Quietly /\ UNCHANGED left

\* The leader's timer for the last call runs out.
LastCallOver(i) == OwnsLastCall(w[i]) /\ Become(i, [w[i] EXCEPT !.pc = "freeze"]) /\ Quietly /\ UNCHANGED left

\* A leader with another --nnodes has outlived a TTL. It is alive, so this node gives up.
OthersStay(i) ==
    /\ w[i].pc = "foreign"
    /\ Become(i, [Leaving(w[i], "mismatch") EXCEPT !.seen = w[i].seen, !.version = w[i].version])
    /\ Quietly /\ UNCHANGED left

\* A member revokes its lease and starts over, under a new name.
MeetsAgain(i) ==
    /\ w[i].pc = "member"
    /\ Become(i, Leaving([w[i] EXCEPT !.id = NextId(w[i]), !.address = None], "grant"))
    /\ Quietly

\* The agent calls next_rendezvous() again, for example because its workers have failed.
Rejoin(i) == Pay("rejoins") /\ MeetsAgain(i)

\* A program that is not a member starts to close the run, without an outcome.
StartClosing(i) == w[i].pc = "grant" /\ Pay("closes") /\ Become(i, At(w[i], "close_read")) /\ Quietly

\* A member starts to close the run with an outcome.
Decide(i, outcome) ==
    /\ w[i].pc = "member"
    /\ Become(i, [At(w[i], "close_read") EXCEPT !.version = w[i].version, !.outcome = outcome])
    /\ Quietly

\* The job has succeeded.
Succeed(i) == Pay("closes") /\ Decide(i, "succeeded")

\* The job has failed, and no restart is left.
FailForGood(i) == Pay("closes") /\ Decide(i, "failed")

\* Only a member decides that the job is over. A node that gives up does not close the run.
Decision(i) == Succeed(i) \/ FailForGood(i)

-----------------------------------------------------------------------------
(* Faults, and what etcd does by itself *)

\* The node's process dies. Its lease stays until it expires.
\* This is also the step of leave(), and of shutdown() in a node that waits: the node stops where it is, and takes no
\* rank. It then revokes its lease, which to the others is an expiry without delay.
Crash(i) ==
    /\ w[i].pc \notin Ended \ {"member"}
    /\ Pay("crashes")
    /\ Become(i, [Fresh(w[i].id) EXCEPT !.pc = "crashed"])
    /\ Quietly

\* A dead node is started again, under a new name.
Restart(i) ==
    /\ w[i].pc = "crashed"
    /\ Pay("restarts")
    /\ Become(i, Fresh(NextId(w[i])))
    /\ Quietly

\* The node's rendezvous times out.
Deadline(i) ==
    /\ w[i].pc \notin Ended \cup Between
    /\ Pay("deadlines")
    /\ Become(i, Leaving(w[i], "timed_out"))
    /\ Quietly

\* etcd has compacted the history that the node's watch needs, so the node must read again.
Compact(i) ==
    /\ w[i].pc \in {"wait", "foreign", "gather", "look"} /\ w[i].seen # NoView
    /\ Pay("compactions")
    /\ Become(i, [w[i] EXCEPT !.seen = NoView])
    /\ Quietly

\* A write gets no reply. The node will repeat it, while the first copy stays in flight.
LoseReply(i) ==
    /\ Pay("lost_replies")
    /\ \/ /\ w[i].pc \in {"join", "confirm", "freeze", "thaw", "finalise", "leave", "close"}
          /\ late' = late \cup {Want(w[i])}
       \/ \E r \in Upkeep(w[i]) : late' = late \cup {r}
    /\ UNCHANGED <<store, w, hist>>

\* The grant of a node's lease gets no reply. If it arrives after that lease has ended, the lease is back, without keys.
DelayGrant(i) ==
    /\ w[i].pc = "grant"
    /\ Pay("late_grants")
    /\ late' = late \cup {Request("grant", w[i].id, 0, NoDoc)}
    /\ UNCHANGED <<store, w, hist>>

\* A write that was in flight arrives.
Arrive == \E r \in late : Becomes(Apply(store, r)) /\ late' = late \ {r} /\ UNCHANGED <<w, left>>

\* Does a live node renew this lease?
Held(lease) == \E i \in Slots : w[i].lease = lease /\ w[i].pc # "closed"

\* Is this the lease of a closed mark?
IsMark(lease) == Len(lease) = 3

\* The leases of nodes that nobody renews any more.
Dead == {lease \in store.leases : ~Held(lease) /\ ~IsMark(lease)}

\* The lease ends, and no node notices yet.
Ends(lease) == Becomes(EndLease(store, lease)) /\ UNCHANGED <<late, w>>

\* The lease of a dead node expires.
ExpireLease == \E lease \in Dead : Ends(lease) /\ UNCHANGED left

\* The lease of a live node expires, because the node was paused or cut off for longer than the TTL.
LoseLease == \E lease \in store.leases : Held(lease) /\ Pay("lost_leases") /\ Ends(lease)

\* The closed mark expires, so that the run's id can be used again.
ExpireClosed == \E lease \in store.leases : IsMark(lease) /\ Pay("expiries") /\ Ends(lease)

\* The store without any key. Its revision and its leases remain.
Empty == [DropDoc(store) EXCEPT !.closed = None, !.workers = <<>>, !.confirmed = {}]

\* Somebody deletes all keys of the run.
LoseRun == store # Empty /\ Pay("lost_runs") /\ store' = Empty /\ UNCHANGED <<late, w, hist>>

-----------------------------------------------------------------------------
(* The specification *)

\* etcd is empty, and no node has a lease yet.
Init ==
    /\ store = [rev |-> 0, doc |-> NoDoc, closed |-> None, workers |-> <<>>, asked |-> {}, confirmed |-> {},
                 leases |-> {}]
    /\ late = {}
    /\ w = [i \in Slots |-> Fresh(<<i, 0>>)]
    /\ left = [crashes |-> Crashes, restarts |-> Restarts, lost_replies |-> LostReplies, expiries |-> Expiries,
               lost_leases |-> LostLeases, rejoins |-> Rejoins, closes |-> Closes, deadlines |-> Deadlines,
               compactions |-> Compactions, lost_runs |-> LostRuns, late_grants |-> LateGrants]
    /\ hist = [published |-> 0, reused |-> FALSE, unconfirmed |-> FALSE, reopened |-> FALSE]

\* The steps that node i takes by itself, without a timer.
Progress(i) ==
    \/ Grant(i)
    \/ Join(i)
    \/ Wait(i)
    \/ AwaitOthers(i)
    \/ Confirm(i)
    \/ Gather(i)
    \/ Look(i)
    \/ Freeze(i)
    \/ Thaw(i)
    \/ Finalise(i)
    \/ Leave(i)
    \/ CloseRead(i)
    \/ CloseGrant(i)
    \/ Close(i)
    \/ Tend(i)
    \/ SeeClosed(i)
    \/ SeeLeaseLost(i)

\* The faults of node i, and what its agent or its user decides. None of these has to happen.
Mishap(i) ==
    \/ LoseReply(i)
    \/ DelayGrant(i)
    \/ Crash(i)
    \/ Restart(i)
    \/ StartClosing(i)
    \/ Decision(i)
    \/ Deadline(i)
    \/ Compact(i)
    \/ Rejoin(i)

\* A step of a node, of a timer, or of etcd.
Next ==
    \/ \E i \in Slots : Progress(i)
    \/ \E i \in Slots : LastCallOver(i)
    \/ \E i \in Slots : OthersStay(i)
    \/ \E i \in Slots : Mishap(i)
    \/ Arrive
    \/ ExpireLease
    \/ LoseLease
    \/ ExpireClosed
    \/ LoseRun

\* All behaviours, without fairness.
Spec == Init /\ [][Next]_vars

-----------------------------------------------------------------------------
(* Safety. Rendezvous3Proof says which of these invariants `rallypoint prove etcd3` proves for any N. *)

\* The nodes for which next_rendezvous() has returned.
Members == {i \in Slots : w[i].pc = "member"}

\* No two members of one version have the same rank.
RankUnique == \A i, j \in Members : i # j => <<w[i].version, w[i].rank>> # <<w[j].version, w[j].rank>>

\* Each member's rank is below its world size.
RanksDense == \A i \in Members : w[i].rank \in 0 .. (w[i].world - 1)

\* The members of one version have the same world size.
WorldAgree == \A i, j \in Members : w[i].version = w[j].version => w[i].world = w[j].world

\* Each member's world size is within its own --nnodes.
WorldBounds == \A i \in Members : w[i].world \in MinOf(w[i].id) .. MaxOf(w[i].id)

\* A member has the address of a member of its version exactly if that is rank 0, and has an address to give.
AddressOfRank0 ==
    \A i, j \in Members :
        w[i].version = w[j].version => ((w[i].address = w[j].id) <=> (Addresses /\ w[j].rank = 0))

\* A version becomes final only when each member that is still there has confirmed its list. This is not claimed after a
\* live node has lost its lease, or a late grant has brought one back, because the node may have confirmed before that.
FinalAllConfirmed == left.lost_leases = LostLeases /\ left.late_grants = LateGrants => ~hist.unconfirmed

\* A version that has a member never becomes joinable or frozen again.
FinalStays ==
    store.doc.status \in {"joinable", "frozen"} => \A i \in Members : w[i].version # Number(store.doc)

\* If there are members of two versions, those of the older one are told to rejoin as soon as they ask.
OneLiveVersion == \A i, j \in Members : w[i].version < w[j].version => MembershipStatus(w[i]) > 0

\* Each final version has a higher number than all before it.
VersionNeverReused == ~hist.reused

\* No version becomes final while the run is closed.
ClosedIsFinal == ~hist.reopened

\* The nodes that wait in or behind the document's version.
Waiters == {i \in Slots : w[i].pc = "wait" /\ w[i].version = Number(store.doc)}

\* Once the leader has nothing more to write, the published number of waiting nodes is right. It is 0 in a full version.
\* Otherwise it counts each node that waits and has its key, and at most each lease that is not a member's.
CountMatchesWaiters ==
    \A i \in Members :
        /\ store.doc.status = "final" /\ store.closed = None /\ store.doc.leader = w[i].id /\ Upkeep(w[i]) = {} =>
            LET leases == {lease \in store.leases : ~IsMark(lease)}
                inside == {w[k].lease : k \in {m \in Slots : w[m].id \in Elements(store.doc.members)}}
                waiting == {w[k].lease : k \in {m \in Waiters : w[m].id \in Elements(store.workers)}}
            IN  IF Len(store.doc.members) >= Max THEN store.doc.waiting = 0
                ELSE store.doc.waiting \in
                        Cardinality((waiting \cap leases) \ inside) .. Cardinality(leases \ inside)

\* Without a lost lease or lost keys, each member's key exists as long as its version does.
LeaseKept ==
    left.lost_leases = LostLeases /\ left.lost_runs = LostRuns =>
        \A i \in Members : store.doc # NoDoc /\ w[i].version = Number(store.doc) => w[i].id \in Elements(store.workers)

\* A timeout does not close the run, and no member closes a version that the others have formed without it.
OnlyMembersDecide ==
    /\ left.closes = Closes => store.closed = None
    /\ \A i \in Slots :
          w[i].pc = "close" /\ w[i].outcome # "" /\ w[i].seen.doc.status = "final" =>
              w[i].version = Number(w[i].seen.doc)

\* After a node has closed the run as failed, each member is told so, for as long as the closed mark exists.
FailureIsTold ==
    /\ store.closed # None /\ left.expiries = Expiries /\ left.lost_runs = LostRuns
    /\ \E i \in Slots : w[i].pc = "closed" /\ w[i].outcome = "failed"
    => \A i \in Members \cup {k \in Slots : w[k].pc = "closed" /\ w[k].version # 0} : MembershipStatus(w[i]) > 0

-----------------------------------------------------------------------------
(**************************************************************************************************)
(* Fairness. A node that can take a step eventually does, and a lease that nobody renews expires. *)
(* Timers are slow compared with requests, so one fires only while no node can take a step. No    *)
(* fault has to happen.                                                                           *)
(**************************************************************************************************)

\* Can the node take a step of Progress?
Awake(x) ==
    CASE x.pc = "member" -> MayFinish(x) \/ Upkeep(x) # {}
      [] x.pc \in Ended -> FALSE
      [] x.pc \in {"wait", "foreign", "gather", "look"} -> Woken(x) \/ LeaseLost(x)
      [] OTHER -> TRUE

\* No node can take such a step.
Quiet == \A i \in Slots : ~Awake(w[i])

\* The last call ends when nothing else can happen.
LastCallEnds(i) == Quiet /\ LastCallOver(i)

\* A node gives up on a leader with another --nnodes only after the leases of all dead nodes have expired.
OthersHaveStayed(i) == Quiet /\ Dead = {} /\ OthersStay(i)

\* The closed mark, whose TTL is the longest, expires when nothing else can happen.
RunOut ==
    /\ Quiet
    /\ \A i \in Slots : ~OwnsLastCall(w[i])
    /\ \E lease \in store.leases : IsMark(lease) /\ Ends(lease)
    /\ UNCHANGED left

\* A member that is told to rejoin may do so. It need not, because its agent may not ask for a long time.
MeetAgain(i) == w[i].pc = "member" /\ MembershipStatus(w[i]) > 0 /\ MeetsAgain(i) /\ UNCHANGED left

\* The steps of node i that must eventually happen.
Calm(i) == Progress(i) \/ LastCallEnds(i) \/ OthersHaveStayed(i)

\* The steps that need not happen.
Unfair == (\E i \in Slots : Mishap(i) \/ MeetAgain(i)) \/ Arrive \/ LoseLease \/ ExpireClosed \/ LoseRun

\* Each node keeps going.
CalmFairness == \A i \in Slots : WF_vars(Calm(i))

\* A lease that nobody renews expires.
TtlsRunOut == ExpireLease \/ RunOut

\* The specification for the liveness properties.
Fair == Init /\ [][(\E i \in Slots : Calm(i)) \/ Unfair \/ TtlsRunOut]_vars /\ CalmFairness /\ WF_vars(TtlsRunOut)

\* The same, but no lease ever expires by itself. It shows that without a crash no node has to wait for a TTL.
FairWithoutTtl == Init /\ [][(\E i \in Slots : Calm(i)) \/ Unfair]_vars /\ CalmFairness

-----------------------------------------------------------------------------
(* Liveness *)

\* The node is on its way into a version.
Trying(x) == x.pc \notin Ended /\ (x.pc \in Between => x.then = "grant")

\* The node is on its way into a version, or is a member.
Live(x) == Trying(x) \/ x.pc = "member"

\* The pc of node x, or the one at which it will be once it has revoked its lease.
Destination(x) == IF x.pc = "leave" THEN x.then ELSE x.pc

\* The number of nodes with this destination.
CountAt(pc) == Cardinality({i \in Slots : Destination(w[i]) = pc})

\* Has something happened that lets node x stop at this pc? Each crash and each timeout stops only one node.
MayStop(x, pc) ==
    CASE pc = "crashed" -> CountAt(pc) <= Crashes - left.crashes
      [] pc = "timed_out" -> CountAt(pc) <= Deadlines - left.deadlines
      [] pc \in {"close_read", "close_grant", "close", "closed", "overruled"} -> left.closes < Closes
      [] pc = "mismatch" -> \E k \in Slots : ~Agree(x.id, w[k].id)
      [] OTHER -> FALSE

\* A node stops trying only for such a cause. Without this invariant, giving up would satisfy EventuallyFinal.
StopHasCause == \A i \in Slots : ~Live(w[i]) => MayStop(w[i], Destination(w[i]))

\* The node can be counted on. A member that has been told to rejoin cannot, because its agent may be slow to ask.
Present(x) == Trying(x) \/ (x.pc = "member" /\ MembershipStatus(x) = 0)

\* The run is open, some node tries to join, and at least Min nodes are present.
EnoughTry ==
    /\ ~IsClosed
    /\ \E i \in Slots : Trying(w[i])
    /\ Cardinality({i \in Slots : Present(w[i])}) >= Min

\* At least Min nodes are members of the current version.
MinAreMembers ==
    /\ store.doc # NoDoc
    /\ Cardinality({i \in Members : w[i].version = Number(store.doc)}) >= Min

\* If enough nodes keep trying, they form a group.
EventuallyFinal == EnoughTry ~> (MinAreMembers \/ ~EnoughTry)

\* The version of member x lacks a member, or has room for a node that tries to join.
ShouldRejoin(x) ==
    \/ Cardinality({k \in Members : w[k].version = x.version}) < x.world
    \/ x.world < MaxOf(x.id) /\ \E k \in Slots : Trying(w[k])

\* Some member of an open run should rejoin, and would not be told so.
SomebodyUntold == ~IsClosed /\ \E i \in Members : MembershipStatus(w[i]) = 0 /\ ShouldRejoin(w[i])

\* A member that should rejoin is eventually told so.
EventuallyTold == SomebodyUntold ~> ~SomebodyUntold

\* The run is open, and there is a lease, a leader or a place on the list that belongs to no live node.
DeadEntry ==
    /\ ~IsClosed
    /\ \/ \E lease \in store.leases : ~Held(lease)
       \/ /\ store.doc # NoDoc
          /\ ~({store.doc.leader} \cup Elements(store.doc.members) \subseteq {w[i].id : i \in {k \in Slots : Live(w[k])}})

\* What a dead node has left is eventually removed.
EventuallyFree == DeadEntry ~> ~DeadEntry

\* The id of a closed run can eventually be used again.
ClosedEnds == IsClosed ~> ~IsClosed

-----------------------------------------------------------------------------
(**************************************************************************************************)
(* No disturbance without a cause. A protocol that ends every round, or gives every member a      *)
(* reason to restart, has all the properties above. These rule it out. Those of the form          *)
(* [][A]_vars are action properties: each step must satisfy A.                                    *)
(**************************************************************************************************)

\* Is node x on the document's list of members, and has it not begun to leave?
TakesPart(x) == x.id \in Elements(store.doc.members) /\ x.lease = x.id /\ Live(x)

\* The run is open, its version is final, and each of its members is alive, takes part, and has its key.
IsHealthy ==
    /\ store.doc.status = "final"
    /\ ~IsClosed
    /\ Cardinality({i \in Slots : TakesPart(w[i]) /\ w[i].id \in Elements(store.workers)}) = Len(store.doc.members)

\* The number of the healthy version, or 0 if there is none.
HealthyVersion == IF IsHealthy THEN Number(store.doc) ELSE 0

\* Does the step use up a fault or a choice of one of these kinds?
Spends(kinds) == \E kind \in kinds : left'[kind] < left[kind]

\* A member's lease may have expired, and the member may have registered again, while the leader's deletion of the
\* version is still in flight.
KeyMayBeBack == left.lost_leases < LostLeases /\ left.lost_replies < LostReplies

\* A healthy version stays so until a member dies, gives up, loses its lease or is asked to rejoin or to close the run,
\* the run is lost or closed on request, or a member makes room for a newcomer.
RoundStays ==
    [][IsHealthy /\ HealthyVersion' # HealthyVersion =>
          \/ Spends({"crashes", "deadlines", "lost_leases", "rejoins", "closes", "lost_runs"})
          \/ KeyMayBeBack
          \/ IsClosed' /\ left.closes < Closes
          \/ \E i \in Slots : MeetAgain(i)]_vars

\* A member of a healthy version is told only of the nodes that wait, and its shutdown() closes the run. A member whose
\* job has failed, or goes on without it, is told to stop waiting for its peers. One in whose version the
\* run was closed without a failure is not, because its peers may still be finishing their work.
AnswersAreTrue ==
    \A i \in Members :
        LET r == ResultsOf(w[i])
        IN  /\ IsHealthy /\ w[i].id \in Elements(store.doc.members) =>
                  /\ r.num_nodes_waiting = IF Len(store.doc.members) < MaxOf(w[i].id) THEN store.doc.waiting ELSE 0
                  /\ ~r.is_round_over /\ ~r.should_abort_wait /\ ~r.is_closed /\ r.shutdown_closes
            /\ (IF IsClosed THEN Told(store) = "failed"
                ELSE store.doc.status = "final" /\ Number(store.doc) # w[i].version) =>
                  r.is_round_over /\ r.should_abort_wait
            /\ IsClosed /\ Told(store) # "failed" /\ store.closed[3] = w[i].version =>
                  r.num_nodes_waiting = 0 /\ ~r.is_round_over /\ ~r.should_abort_wait

\* Is the leader about to freeze a version that is not full?
EndsLastCall(x) == x.pc = "freeze" /\ Len(Candidates(x, x.seen)) < MaxOf(x.id)

\* Only the timer ends a last call, and nothing else freezes a version that is not full.
LastCallIsKept ==
    [][store.doc.members = <<>> =>
          /\ \A i \in Slots : w'[i] # w[i] /\ EndsLastCall(w'[i]) => LastCallOver(i)
          /\ store.doc.status = "joinable" /\ Len(store'.doc.members) \in 1 .. (MaxOf(store.doc.leader) - 1) =>
                late # {} \/ \E i \in Slots : EndsLastCall(w[i])]_vars

\* Once the nodes have nothing left to do but wait for the end of the last call, each node that tries to join with the
\* leader's --nnodes is a candidate. Otherwise the members could rejoin for a newcomer forever, and never admit it.
\* This is not claimed after a late grant, which can hide from a node that its key is gone: see NeverUncounted.
NobodyIsLeftOut ==
    \A i \in Slots :
        OwnsLastCall(w[i]) /\ left.late_grants = LateGrants /\ Quiet =>
            {w[j].id : j \in {k \in Slots : Trying(w[k]) /\ Agree(w[i].id, w[k].id)}}
                \subseteq Elements(Candidates(w[i], w[i].seen))

\* Is the node closing the run?
IsClosing(x) == x.pc \in Between \ {"leave"}

\* A node finds the run closed only if it is. A node that closes the run goes on until that is done, with its own
\* outcome if it is the first or has failed. It is overruled only if it has an outcome, and the others have formed
\* another version. No request of a node opens the run again.
\* Until some node has asked to close the run, StopHasCause says all this.
CloseTakesEffect ==
    [][left.closes < Closes =>
          /\ \A i \in Slots :
                LET goal == Destination(w'[i])
                IN  goal # Destination(w[i]) /\ (IsClosing(w[i]) \/ goal = "closed")
                    /\ ~IsClosing(w'[i]) /\ goal # "crashed" =>
                        IF goal = "overruled"
                        THEN w[i].outcome # "" /\ store.doc.status = "final" /\ Number(store.doc) # w[i].version
                        ELSE IsClosed' /\ ((IsClosed /\ w[i].outcome # "failed") \/ Told(store') = w[i].outcome)
          /\ IsClosed /\ ~IsClosed' => UNCHANGED <<w, late>>]_vars

-----------------------------------------------------------------------------
(* Each of these must be violated. Its counterexample shows that the properties above are checked in such a state. *)

\* Violated when a version becomes final.
NeverFinal == store.doc.status # "final"

\* Violated when a last call ends.
NeverLastCall == \A i \in Slots : w[i].pc = "freeze" => Len(Candidates(w[i], w[i].seen)) >= MaxOf(w[i].id)

\* Violated when a node waits behind a final version.
NeverWaiting == \A i \in Slots : w[i].pc = "wait" => w[i].seen.doc.status # "final"

\* Violated when the leader publishes that a node waits.
NeverCounted == store.doc.waiting = 0

\* Violated when a node waits behind a final version with its lease but without its key, so that it is not counted.
NeverUncounted ==
    store.doc.status = "final" => \A i \in Waiters : w[i].lease \in store.leases => w[i].id \in Elements(store.workers)

\* Violated when a frozen version loses a node.
NeverThawed == \A i \in Slots : w[i].pc # "thaw"

\* Violated when a member outlives its document.
NeverVoid == store.doc = NoDoc => Members = {}

\* Violated when members of an old and of a new version exist at once.
NeverTwoVersions == \A i, j \in Members : w[i].version = w[j].version

\* Violated when a node is about to register although its key is already there.
NeverFoundOwnKey == \A i \in Slots : w[i].pc = "join" => w[i].id \notin Elements(store.workers)

\* Violated when a node gives up because of another --nnodes.
NeverMismatch == \A i \in Slots : w[i].pc # "mismatch"

\* Violated when a job goes on without a member that wanted to close it.
NeverOverruled == \A i \in Slots : w[i].pc # "overruled"

\* Violated when a member finishes its work in a closed run whose leader has left.
NeverFinishing == \A i \in Slots : w[i].pc = "closed" /\ w[i].version # 0 /\ IsClosed => store.doc # NoDoc
=============================================================================
