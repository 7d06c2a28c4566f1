----------------------------- MODULE Rendezvous -----------------------------
(***************************************************************************)
(* Our rendezvous on etcd's v2 API, request by request, with crashes, lost *)
(* replies and expiring leases as ordinary steps.  Twin of model/etcd/:    *)
(* actions and operators bear its names, and the state graphs are          *)
(* compared, edge by edge.                                                 *)
(*                                                                         *)
(* A worker's step is one request: etcd applies it and the worker sees the *)
(* reply.  LoseReply applies the request and leaves the worker where it    *)
(* is, so that it repeats it, as an HTTP layer does.                       *)
(*                                                                         *)
(* Steps that are merged, and why nothing is lost:                         *)
(*  - A request with what its worker computes before and after it: nobody  *)
(*    else sees that, and etcd orders workers by their requests alone.  A  *)
(*    lost request is a later one: no step.                                *)
(*  - A watch with the read after it.  A watch says "look again", no more; *)
(*    what happens between the two is seen by the read.  So the pair is a  *)
(*    read, enabled once what it waits for has happened; being woken for   *)
(*    nothing is WakeEarly.  (A watch on the whole directory, too.)  What  *)
(*    an event tells is as good as a read at its instant, if the worker    *)
(*    has asked nothing since then.                                        *)
(*  - A write with the reading of what was written, where the reply is     *)
(*    used.                                                                *)
(*  - The renewal of a key changes nothing that anybody reads.  That it    *)
(*    came too late is LoseLease, or ExpireDocument in a last call.        *)
(*  - An outage is no step of ours: requests are repeated and leases       *)
(*    renewed after it.  Outage is a step where something changes.         *)
(*  - Time is no variable.  What a clock ends may end at any moment; that  *)
(*    it does not while somebody can act is said in Fair only.             *)
(*                                                                         *)
(* Who leads.  The first participant with an owner lets in all who have a  *)
(* keep-alive in the version's directory, and makes the version final when *)
(* each of the others has said in its keep-alive that it has seen it       *)
(* frozen: one write for all, so that the writes do not grow with N.  That *)
(* needs no election: a version cannot become final without each of its    *)
(* participants, this one among them, and is void when its lease is gone.  *)
(* To have a lease is not to have confirmed: the dead have one, too, for a *)
(* while.                                                                  *)
(***************************************************************************)
EXTENDS Integers, Sequences, FiniteSets

CONSTANTS
    N,                  \* number of workers
    Min, Max,           \* bounds of the world size
    Others,             \* slots that were started with other bounds:
    OtherMin, OtherMax,
    Bootstrap,          \* members also agree on the address of rank 0
    Crashes, Restarts, LostReplies, Expiries, LostLeases,
    Rejoins, Closes, Deadlines, EarlyWakes, Outages, LostRuns
                        \* how many of each fault or free choice a run may contain

ASSUME Min \in 1 .. Max /\ OtherMin \in 1 .. OtherMax

VARIABLES
    store,              \* etcd: document, its TTL mark, counter, directories, leased keys, which of them say "ready"
    w,                  \* the workers, by slot
    left,               \* how many of each fault may still happen
    hist                \* what happened, as far as a requirement speaks of the past

vars == <<store, w, left, hist>>

Slots == 0 .. (N - 1)
None == <<>>

MinOf(x) == IF x.id[1] \in Others THEN OtherMin ELSE Min
MaxOf(x) == IF x.id[1] \in Others THEN OtherMax ELSE Max

-----------------------------------------------------------------------------
(* The document (model/etcd/document.py) *)

NoDoc == [status |-> "absent", version |-> 0, size |-> 0, bounds |-> None, owners |-> None,
          frozen |-> FALSE, keeps |-> None, waiting |-> -1,
          creator |-> None, waiters |-> None, outcome |-> ""]

Elements(seq) == {seq[k] : k \in DOMAIN seq}

\* What a worker signs its place and a new version with, to find them again after a lost reply.
Owner(x) == x.id

\* What it writes into a version that it opens, for others to compare.
Bounds(x) == <<MinOf(x), MaxOf(x)>>

Setup(x) == [NoDoc EXCEPT !.status = "setup", !.creator = Owner(x)]
Joinable(v, bounds) == [NoDoc EXCEPT !.status = "joinable", !.version = v, !.bounds = bounds]
Frozen(d) == [d EXCEPT !.status = "frozen", !.frozen = TRUE]
Final(d) == [d EXCEPT !.status = "final", !.waiting = 0]

Admitted(d, id, x) ==
    LET j == [d EXCEPT !.size = @ + 1, !.owners = Append(@, id)]
    IN  IF j.size = MaxOf(x) THEN Frozen(j) ELSE j

\* The same as Admitted for one after the other.
AllAdmitted(d, ids, x) ==
    LET j == [d EXCEPT !.size = @ + Len(ids), !.owners = @ \o ids]
    IN  IF MaxOf(x) \in (d.size + 1) .. j.size THEN Frozen(j) ELSE j

Joined(d, x) == IF x.guests # <<>> THEN AllAdmitted(d, x.guests, x) ELSE Admitted(d, Owner(x), x)

\* Its creator is in a version from the start, and so leads it.
Opened(x) == Joined(Joinable(x.version, Bounds(x)), x)

\* The document may expire: others may join, or are to confirm.
Hurried(d, x) == d.status = "frozen" \/ (d.status = "joinable" /\ d.size >= MinOf(x))

Covered(d) == Cardinality(Elements(d.keeps)) = d.size

ConfirmedBy(d, keys) ==
    LET IsNew(key) == key \notin Elements(d.keeps)
        c == [d EXCEPT !.keeps = @ \o SelectSeq(keys, IsNew)]
    IN  IF Covered(c) THEN Final(c) ELSE c

Announced(d, x) ==
    IF x.id \in Elements(d.waiters) THEN d ELSE [d EXCEPT !.waiting = @ + 1, !.waiters = Append(@, x.id)]

ClosedOf(d, outcome) == [d EXCEPT !.status = "closed", !.outcome = outcome]

RankOf(d, id) ==
    IF id \in Elements(d.owners)
    THEN (CHOOSE k \in DOMAIN d.owners :
             /\ d.owners[k] = id
             /\ \A m \in DOMAIN d.owners : d.owners[m] = id => k <= m) - 1
    ELSE -1

IsId(owner) == owner # None
Owned(d) == SelectSeq(d.owners, IsId)

\* Some places have no owner: workers of another kind take part.
IsMixed(d) == None \in Elements(d.owners)

Leader(d) == IF Owned(d) = <<>> THEN None ELSE Head(Owned(d))
Leads(x, d) == Leader(d) = x.id

-----------------------------------------------------------------------------
(* Keys with a lease *)

AliveKey(v, id) == <<"alive", v, id>>
WaiterKey(v, id) == <<"waiter", v, id>>

\* Named by its id, so that a worker has one before it has a place: others notice if it dies.
KeepAliveKey(x, v) == AliveKey(v, x.id)

\* For whom the leader confirms.
Vouched(x, d) == [k \in DOMAIN Owned(d) |-> AliveKey(d.version, Owned(d)[k])]

\* Until the version is final the leader looks after the leases of the others.
Watched(x, d) ==
    IF d.status = "final" THEN Elements(d.keeps)
    ELSE IF Leader(d) \notin {None, x.id} THEN {AliveKey(d.version, Leader(d)), x.lease} \ {None}
    ELSE {AliveKey(d.version, id) : id \in Elements(Owned(d))} \cup Elements(d.keeps)

-----------------------------------------------------------------------------
(* Requests, and what etcd makes of one (model/etcd/store.py): the store after it, and whether it was done *)

\* prev, new: documents, compared with and written; m, n: the same for numbers.
OfDoc(op, prev, new, ttl) == [op |-> op, on |-> "doc", prev |-> prev, new |-> new, ttl |-> ttl]
OfCount(op, m, n) == [op |-> op, on |-> "count", m |-> m, n |-> n]
OfDir(op, v) == [op |-> op, on |-> "dir", n |-> v]
OfAddress(op, v) == [op |-> op, on |-> "address", n |-> v]
OfKey(op, key) == [op |-> op, on |-> "key", key |-> key, ttl |-> op \in {"put", "cas"}]

IsWrite(r) == r.op \notin {"get", "await", "list", "none"}

NoCount == -1  \* there is no version counter

Yes(s) == [store |-> s, ok |-> TRUE]
No == [store |-> store, ok |-> FALSE]

Counted(n) == [store EXCEPT !.count = n, !.floor = IF n > @ THEN n ELSE @]

\* Writing a key makes its version's directory, if it is gone.
Leased(key) == [store EXCEPT !.keys = @ \cup {key}, !.dirs = @ \cup {key[2]}]

Without(key) == [store EXCEPT !.keys = @ \ {key}, !.ready = @ \ {key}]

\* Not a plain write: that would bring back a keep-alive that others have seen gone.
Readied(key) ==
    IF key \in store.keys \ store.ready THEN Yes([store EXCEPT !.ready = @ \cup {key}]) ELSE No

Apply(r) ==
    IF ~IsWrite(r) THEN Yes(store)
    ELSE CASE r.on = "doc" -> IF store.doc = r.prev THEN Yes([store EXCEPT !.doc = r.new, !.ttl = r.ttl]) ELSE No
           [] r.on = "count" -> IF store.count = (IF r.op = "create" THEN NoCount ELSE r.m) THEN Yes(Counted(r.n)) ELSE No
           [] r.on = "dir" -> IF r.n \in store.dirs THEN No ELSE Yes([store EXCEPT !.dirs = @ \cup {r.n}])
           [] r.on = "address" -> Yes([store EXCEPT !.addresses = @ \cup {r.n}, !.dirs = @ \cup {r.n}])
           [] r.on = "key" /\ r.op = "put" -> Yes(Leased(r.key))
           [] r.on = "key" /\ r.op = "cas" -> Readied(r.key)
           [] r.on = "key" /\ r.op = "delete" -> Yes(Without(r.key))

-----------------------------------------------------------------------------
(* What a worker makes of a document (model/etcd/worker.py) *)

\* id: the slot, and how often its worker has started over; pc: the line of its table at which it stands; seen: the
\* document that its next write compares with; rank, world: its place, and the size of its group; lease: the key that it
\* keeps alive; guests: whom it is about to let in; mixed: PyTorch's workers are in its version; outcome: of its job.
Blank(id) == [id |-> id, pc |-> "create", seen |-> NoDoc, version |-> 0, rank |-> -1,
              world |-> 0, lease |-> None, guests |-> <<>>, mixed |-> FALSE, outcome |-> ""]

Idle(x, pc) == [Blank(x.id) EXCEPT !.pc = pc]
At(x, pc) == [Idle(x, pc) EXCEPT !.lease = x.lease]
Seeing(x, pc, d) == [At(x, pc) EXCEPT !.seen = d, !.version = d.version]
Placed(x, pc, d) == [Seeing(x, pc, d) EXCEPT !.rank = x.rank]
Phase(x, pc) == [At(x, pc) EXCEPT !.version = x.version, !.rank = x.rank]

Fresh(id) == At(Blank(id), "read")

\* Nobody is to see a lease of this worker any more.
ClosedAs(x, outcome) == [Idle(x, "closed") EXCEPT !.outcome = outcome]

\* Who has a lease gives it up first, at pc: nobody is to wait for its TTL.
Leaving(x, pc, otherwise) == At(x, IF x.lease = None THEN otherwise ELSE pc)

Enter(x) == Leaving(x, "leave", "create")
TimedOut(x) == Leaving(x, "withdraw", "timed_out")

\* A member starts over, under the same id or another.
Reenter(x) == IF x.mixed \/ x.lease = None THEN Idle(x, "read") ELSE Enter(x)

Expected(x, d, status) == d.status = status /\ d.version = x.version

Rank(x, d) == IF x.lease = AliveKey(d.version, x.id) THEN RankOf(d, x.id) ELSE -1

HasConfirmed(x, d) == KeepAliveKey(x, x.version) \in Elements(d.keeps)
AllConfirmed(x, d) == Covered(d) /\ HasConfirmed(x, d)

\* The version was opened for other numbers of workers.
Foreign(x, d) == d.bounds \notin {None, Bounds(x)}

\* A worker's keep-alive asks the leader to let it in; where there is none, it joins by itself.
ToJoin(x, d, missing) ==
    IF x.lease = None THEN "register"
    ELSE IF Leader(d) = None THEN "join"
    ELSE IF missing # {} THEN "destroy" ELSE "peers"

\* All say that they have seen the version frozen, and the leader writes it down when all have.
ToConfirm(x, d) ==
    IF Leads(x, d) THEN (IF Len(Owned(d)) > 1 THEN "wait_final" ELSE "confirm")
    ELSE IF x.pc = "wait_final" THEN "wait_final" ELSE "ready"

\* Who waits has a lease, so that it counts no longer when it is gone.
ToAnnounce(x) == IF x.lease = None THEN "queue" ELSE "announce"

\* A member goes on to agree on the address of rank 0.
Introduce(x) == IF Bootstrap THEN [x EXCEPT !.pc = IF x.rank = 0 THEN "publish_address" ELSE "await_address"] ELSE x

Met(x, d) ==
    IF AllConfirmed(x, d) THEN Introduce([Phase(x, "member") EXCEPT !.world = d.size, !.mixed = IsMixed(d)])
    ELSE Seeing(x, "destroy", d)

Outside(x, d, missing) ==
    LET key == IF d.status = "final" THEN WaiterKey(d.version, x.id) ELSE KeepAliveKey(x, d.version)
    IN  IF x.lease \in missing \/ x.lease \notin {None, key} THEN Enter(x)
        ELSE IF d.status = "final" /\ ~Covered(d) THEN Seeing(x, "destroy", d)
        ELSE IF d.status = "final" \/ (Foreign(x, d) /\ d.size # 0) THEN Seeing(x, "alive", d)
        ELSE IF d.status = "joinable" /\ d.size < MaxOf(x) /\ ~Foreign(x, d) THEN Seeing(x, ToJoin(x, d, missing), d)
        ELSE [At(x, "wait") EXCEPT !.seen = d]

\* Decide by what the document says now, whatever led here.
Dispatch(x, d, missing) ==
    IF d = NoDoc THEN Enter(x)
    ELSE IF d.status = "closed" THEN ClosedAs(x, d.outcome)
    ELSE IF d.status = "setup" THEN (IF d.creator = x.id THEN At(x, "counter") ELSE [At(x, "wait") EXCEPT !.seen = d])
    ELSE LET inside == [x EXCEPT !.version = d.version, !.rank = Rank(x, d)]
         IN  IF inside.rank = -1 THEN Outside(x, d, missing)
             ELSE IF d.status = "final" THEN Met(inside, d)
             ELSE IF missing # {} THEN Seeing(x, "destroy", d)
             ELSE IF d.status = "joinable" THEN Placed(inside, "peers", d)
             ELSE Placed(inside, IF HasConfirmed(inside, d) THEN "wait_final" ELSE ToConfirm(x, d), d)

-----------------------------------------------------------------------------
(* What it waits for *)

Waits == {"wait", "peers", "wait_final", "monitor", "foreign"}

Changed(x) == store.doc # x.seen
Missing(x) == IF Changed(x) THEN {} ELSE Watched(x, x.seen) \ store.keys

\* Who asks the leader to let it in, as a set of ids.
Guests(x) ==
    {key[3] : key \in {k \in store.keys : k[1] = "alive" /\ k[2] = x.seen.version}} \ Elements(x.seen.owners)

\* Those are there for whom the leader waits.
Gathered(x) ==
    /\ Leads(x, x.seen)
    /\ ~Changed(x)
    /\ Missing(x) = {}
    /\ CASE x.seen.status = "joinable" -> Guests(x) # {}
         [] x.seen.status = "frozen" ->
                /\ ~HasConfirmed(x, x.seen)
                /\ \A id \in Elements(Tail(Owned(x.seen))) : AliveKey(x.version, id) \in store.ready
         [] OTHER -> FALSE

InOrder(ids) ==
    LET Place(a) == Cardinality({b \in ids : b[1] < a[1] \/ (b[1] = a[1] /\ b[2] <= a[2])})
    IN  [k \in 1 .. Cardinality(ids) |-> CHOOSE a \in ids : Place(a) = k]

Fitting(ids, room) == SubSeq(ids, 1, IF Len(ids) < room THEN Len(ids) ELSE room)

Lead(x) ==
    IF x.seen.status = "frozen" THEN Placed(x, "confirm", x.seen)
    ELSE [Placed(x, "join", x.seen) EXCEPT !.guests = Fitting(InOrder(Guests(x)), MaxOf(x) - x.seen.size)]

HasAddress(x) == x.version \in store.addresses

\* Who waits for the address of rank 0 notices if its version is over.
Addressed(x) == HasAddress(x) \/ Changed(x) \/ Missing(x) # {}

\* Etcd would answer its request now.
Answered(x) ==
    IF x.pc = "wait" THEN Changed(x)
    ELSE IF x.pc \in Waits THEN Changed(x) \/ Missing(x) # {} \/ Gathered(x)
    ELSE x.pc = "await_address" => Addressed(x)

-----------------------------------------------------------------------------
(* What it asks at each line of its table (model/etcd/worker.py: TABLE) *)

Rewrite(x, d) == OfDoc("cas", x.seen, d, Hurried(d, x))

\* The mark "closed" runs out, so that the run's id can be used again.
ClosedTtl == TRUE

Want(x) ==
    CASE x.pc \in Waits -> OfDoc("await", x.seen, NoDoc, FALSE)
      [] x.pc \in {"read", "close_read"} -> OfDoc("get", NoDoc, NoDoc, FALSE)
      [] x.pc = "create" -> OfDoc("create", NoDoc, Setup(x), TRUE)
      [] x.pc = "counter" -> OfCount("get", 0, 0)
      [] x.pc = "recount" -> OfCount("create", 0, x.version)
      [] x.pc = "bump" -> OfCount("cas", x.seen.version, x.version)
      [] x.pc = "publish" -> OfDoc("cas", Setup(x), Opened(x), Hurried(Opened(x), x))
      [] x.pc = "register" -> OfKey("put", KeepAliveKey(x, x.version))
      [] x.pc = "join" -> Rewrite(x, Joined(x.seen, x))
      [] x.pc = "freeze" -> Rewrite(x, Frozen(x.seen))
      [] x.pc = "ready" -> OfKey("cas", KeepAliveKey(x, x.version))
      [] x.pc = "confirm" -> Rewrite(x, ConfirmedBy(x.seen, Vouched(x, x.seen)))
      [] x.pc = "publish_address" -> OfAddress("put", x.version)
      [] x.pc = "await_address" -> OfAddress("await", x.version)
      [] x.pc = "alive" -> OfDir("list", x.version)
      [] x.pc = "queue" -> OfKey("put", WaiterKey(x.version, x.id))
      [] x.pc = "announce" -> Rewrite(x, Announced(x.seen, x))
      [] x.pc = "destroy" -> OfDoc("cad", x.seen, NoDoc, FALSE)
      [] x.pc \in {"leave", "withdraw"} -> OfKey("delete", x.lease)
      [] x.pc = "close" -> OfDoc("cas", x.seen, ClosedOf(x.seen, x.outcome), ClosedTtl)
      [] x.pc = "close_create" -> OfDoc("create", NoDoc, ClosedOf(NoDoc, x.outcome), ClosedTtl)
      [] OTHER -> OfKey("none", None)

-----------------------------------------------------------------------------
(* What a member learns when it asks (model/etcd/membership.py) *)

\* How many wait behind d: the dead do not count.
Waiting(d) ==
    LET n == d.waiting - Cardinality({id \in Elements(d.waiters) : WaiterKey(d.version, id) \notin store.keys})
    IN  IF n < 0 THEN 0 ELSE n

\* Its version is closed, and not for a failure.
IsDone(x) == Expected(x, store.doc, "closed") /\ store.doc.outcome # "failed"

\* Once it has seen that, nothing calls it back to meet again, also when the mark has run out.
MayFinish(x) == x.pc = "member" /\ IsDone(x)

\* The version is another one of its number.
IsSetBack(x) == RankOf(store.doc, x.id) # x.rank

Stale(x) ==
    IF Expected(x, store.doc, "final") THEN ~(Elements(store.doc.keeps) \subseteq store.keys) \/ IsSetBack(x)
    ELSE ~IsDone(x)

\* Who waits behind a version without room is a spare: the members are not told.
HasRoom(x) == store.doc.size < MaxOf(x)

\* What num_nodes_waiting() answers to member x.
MembershipStatus(x) == IF Stale(x) THEN 1 ELSE IF store.doc.status = "final" /\ HasRoom(x) THEN Waiting(store.doc) ELSE 0

-----------------------------------------------------------------------------
(* Steps (model/etcd/system.py) *)

IsReused(d) == d.version <= hist.published

Remember(s) ==
    IF s.doc = store.doc THEN hist
    ELSE IF s.doc = NoDoc
         THEN IF store.doc.status = "closed" /\ store.ttl THEN [hist EXCEPT !.closed = FALSE] ELSE hist
    ELSE IF s.doc.status = "closed" THEN [hist EXCEPT !.closed = TRUE]
    ELSE IF s.doc.version \notin {0, store.doc.version}
         THEN [hist EXCEPT !.published = IF s.doc.version > @ THEN s.doc.version ELSE @,
                           !.reused = @ \/ IsReused(s.doc)]
    ELSE hist

Become(i, x) == w' = [w EXCEPT ![i] = x] /\ UNCHANGED <<store, hist>>

\* A step that costs nothing, and that nobody else sees.
Look(i, x) == Become(i, x) /\ UNCHANGED left

\* Worker i sees the reply to its request, and becomes one or the other.
Replied(i, ok, done, refused) == w' = [w EXCEPT ![i] = IF ok THEN done ELSE refused]

CarriedOut(a) == store' = a.store /\ hist' = Remember(a.store) /\ UNCHANGED left

Write(i, done, refused) == \E r \in {Want(w[i])} : \E a \in {Apply(r)} : CarriedOut(a) /\ Replied(i, a.ok, done, refused)
Put(i, x) == Write(i, x, x)
Get(i, x) == UNCHANGED <<store, left, hist>> /\ Replied(i, TRUE, x, x)

\* "= TRUE": TLC would count a step for each disjunct.
Await(i, x) == Answered(w[i]) = TRUE /\ Get(i, x)

\* Whether a compare-and-swap was carried out or refused: its reply tells what is there now.
Swapped(x) == Dispatch(Phase(x, "read"), store'.doc, {})

\* One action for each line of the worker's table, with the function of the model that it stands for.

\* worker._on_read.
Read(i) == w[i].pc = "read" /\ Get(i, Dispatch(w[i], store.doc, {}))

\* worker._on_read.
Wait(i) == w[i].pc = "wait" /\ Await(i, Dispatch(w[i], store.doc, {}))

\* worker._on_create.
Create(i) == w[i].pc = "create" /\ Write(i, At(w[i], "counter"), At(w[i], "read"))

\* It remembers the counter in the place of a document.
Bumping(x, last) == [At(x, "bump") EXCEPT !.seen.version = store.count, !.version = last + 1]

\* Somebody may have made the counter anew, from 0; numbers that were used before that are not above floor.
OnCounter(x) ==
    IF store.count = NoCount THEN [At(x, "recount") EXCEPT !.version = store.floor]
    ELSE Bumping(x, IF store.floor > store.count THEN store.floor ELSE store.count)

\* worker._on_counter.
ReadCounter(i) == w[i].pc = "counter" /\ Get(i, OnCounter(w[i]))

\* worker._on_recount.
Recount(i) == w[i].pc = "recount" /\ Put(i, At(w[i], "counter"))

Numbered(x) == Phase(x, "register")     \* the creator has its keep-alive before the version is open
Overtaken(x) == At(x, "read")           \* a lost race is nobody's fault: look again

\* worker._on_bump.
Bump(i) == w[i].pc = "bump" /\ Write(i, Numbered(w[i]), Overtaken(w[i]))

\* worker._on_swap.
Publish(i) == w[i].pc = "publish" /\ Put(i, Swapped(w[i]))

\* worker._on_register.
Register(i) ==
    /\ w[i].pc = "register"
    /\ LET x == [w[i] EXCEPT !.lease = KeepAliveKey(w[i], w[i].version)]
       IN  Put(i, [x EXCEPT !.pc = IF x.seen = NoDoc THEN "publish" ELSE ToJoin(x, x.seen, {})])

\* It need not remember its place, nor that it has confirmed: the document tells, also after a lost reply.
OnJoin(x) == Swapped(x)
OnConfirm(x) == Swapped(x)

\* worker._on_join.
Join(i) == w[i].pc = "join" /\ Write(i, OnJoin(w[i]), Swapped(w[i]))

Woken(x) == IF Gathered(x) THEN Lead(x) ELSE Dispatch(x, store.doc, Missing(x))

\* worker._on_wake.
AwaitPeers(i) == w[i].pc = "peers" /\ Await(i, Woken(w[i]))

\* worker._on_swap.
Freeze(i) == w[i].pc = "freeze" /\ Put(i, Swapped(w[i]))

\* worker._on_ready.
Ready(i) == w[i].pc = "ready" /\ Put(i, [w[i] EXCEPT !.pc = "wait_final"])

\* worker._on_confirm.
Confirm(i) == w[i].pc = "confirm" /\ Write(i, OnConfirm(w[i]), Swapped(w[i]))

\* worker._on_wake.
AwaitFinal(i) == w[i].pc = "wait_final" /\ Await(i, Woken(w[i]))

\* worker._on_publish_address.
PublishAddress(i) == w[i].pc = "publish_address" /\ Put(i, [w[i] EXCEPT !.pc = "member"])

OnAddress(x, d) ==
    IF HasAddress(x) THEN [x EXCEPT !.pc = "member", !.seen = NoDoc]
    ELSE IF d.status = "closed" THEN ClosedAs(x, d.outcome)
    ELSE IF Expected(x, d, "final") /\ Missing(x) = {} THEN [x EXCEPT !.seen = d]
    ELSE Reenter(x)

\* worker._on_await_address.
AwaitAddress(i) == w[i].pc = "await_address" /\ Await(i, OnAddress(w[i], store.doc))

ToWait(x, d) ==
    IF ~(Watched(x, d) \subseteq store.keys) THEN "destroy"
    ELSE IF Foreign(x, d) THEN "foreign"
    ELSE IF x.id \in Elements(d.waiters) THEN "monitor" ELSE ToAnnounce(x)

\* worker._on_alive.
CheckAlive(i) == w[i].pc = "alive" /\ Get(i, [w[i] EXCEPT !.pc = ToWait(w[i], w[i].seen)])

\* worker._on_queue.
Queue(i) == w[i].pc = "queue" /\ Put(i, [w[i] EXCEPT !.pc = "announce", !.lease = WaiterKey(w[i].version, w[i].id)])

\* worker._on_announce.
Announce(i) == w[i].pc = "announce" /\ Write(i, Seeing(w[i], "monitor", store'.doc), Swapped(w[i]))

OnMonitor(x, d) ==
    IF Expected(x, d, "final") THEN Seeing(x, IF Missing(x) # {} THEN "destroy" ELSE "alive", d) ELSE Dispatch(x, d, {})

\* worker._on_monitor.
Monitor(i) == w[i].pc = "monitor" /\ Await(i, OnMonitor(w[i], store.doc))

OnForeign(x, d) == IF Missing(x) # {} THEN Seeing(x, "destroy", d) ELSE Dispatch(x, d, {})

\* worker._on_foreign.
AwaitOthers(i) == w[i].pc = "foreign" /\ Await(i, OnForeign(w[i], store.doc))

\* worker._on_destroy.
Destroy(i) == w[i].pc = "destroy" /\ Put(i, Swapped(w[i]))

\* worker._on_leave.
Leave(i) == w[i].pc = "leave" /\ Put(i, Idle(w[i], "read"))

\* worker._on_withdraw.
Withdraw(i) == w[i].pc = "withdraw" /\ Put(i, Idle(w[i], "timed_out"))

\* A run can be closed before it has a document.
NothingToClose(x) == [x EXCEPT !.pc = "close_create"]

ReadToClose(x, d) ==
    IF d = NoDoc THEN NothingToClose(x)
    ELSE IF d.status = "closed" THEN ClosedAs(x, d.outcome)
    ELSE IF x.version # 0 /\ d.status = "final" /\ d.version # x.version THEN Idle(x, "overruled")
    ELSE [x EXCEPT !.pc = "close", !.seen = d]

\* worker._on_close_read.
CloseRead(i) == w[i].pc = "close_read" /\ Get(i, ReadToClose(w[i], store.doc))

Marks(i) == Write(i, ClosedAs(w[i], w[i].outcome), [w[i] EXCEPT !.pc = "close_read", !.seen = NoDoc])

\* worker._on_close.
Close(i) == w[i].pc = "close" /\ Marks(i)

\* worker._on_close.
CloseCreate(i) == w[i].pc = "close_create" /\ Marks(i)

OwnsLastCall(x) == x.pc = "peers" /\ x.rank = MinOf(x) - 1

\* worker.last_call_over.
LastCallOver(i) == OwnsLastCall(w[i]) /\ Look(i, Placed(w[i], "freeze", w[i].seen))

\* worker.others_stay.
OthersStay(i) == w[i].pc = "foreign" /\ Look(i, Seeing(w[i], "mismatch", w[i].seen))

\* worker.notice.
SeeClosed(i) == MayFinish(w[i]) /\ Look(i, [At(w[i], "closed") EXCEPT !.version = w[i].version])

-----------------------------------------------------------------------------
(* Faults and free choices *)

Ended == {"member", "closed", "overruled", "timed_out", "mismatch", "fatal", "crashed"}

\* At a line that is not part of the wait for a rendezvous.
IsBetween(x) == x.pc \in {"leave", "withdraw", "close_read", "close", "close_create"}

Pay(what) == left[what] > 0 /\ left' = [left EXCEPT ![what] = @ - 1]

NextId(x) == <<x.id[1], x.id[2] + 1>>

\* system._request_moves; of the HTTP client, which repeats its request.
LoseReply(i) ==
    /\ Pay("lost_replies")
    /\ store' = Apply(Want(w[i])).store
    /\ store' # store
    /\ hist' = Remember(store')
    /\ UNCHANGED w

\* worker.crash; of no line: anywhere.
Crash(i) ==
    /\ w[i].pc \notin Ended \/ w[i].pc = "member"
    /\ Pay("crashes")
    /\ Become(i, Idle(w[i], "crashed"))

\* worker.fresh.
Restart(i) ==
    /\ w[i].pc = "crashed"
    /\ Pay("restarts")
    /\ Become(i, Fresh(NextId(w[i])))

MeetsAgain(i) == Become(i, Reenter([w[i] EXCEPT !.id = NextId(w[i])]))

\* worker.reenter.
Rejoin(i) ==
    /\ w[i].pc = "member"
    /\ Pay("rejoins")
    /\ MeetsAgain(i)

\* worker.start_closing.
StartClosing(i) ==
    /\ w[i].pc \in {"member", "create"}
    /\ Pay("closes")
    /\ Become(i, At(w[i], "close_read"))

\* Only a member decides about its job: who gives up closes nothing.
Decides(x) == x.pc = "member"

Decide(i, outcome) ==
    /\ Pay("closes")
    /\ Become(i, [At(w[i], "close_read") EXCEPT !.version = w[i].version, !.outcome = outcome])

\* worker.outcomes.
Succeed(i) == Decides(w[i]) /\ Decide(i, "succeeded")

\* worker.outcomes.
FailForGood(i) == Decides(w[i]) /\ Decide(i, "failed")

\* worker.deadline.
Deadline(i) ==
    /\ Pay("deadlines")
    /\ w[i].pc \notin Ended /\ ~IsBetween(w[i])
    /\ Become(i, TimedOut(w[i]))

\* A watch ends although nothing has changed: timed out, its history cleared, or woken by something else.
\* system._request_moves.
WakeEarly(i) ==
    /\ Pay("early_wakes")
    /\ w[i].pc \in Waits /\ ~Answered(w[i])
    /\ UNCHANGED <<store, hist>>
    /\ Replied(i, TRUE, IF w[i].pc = "monitor" THEN OnMonitor(w[i], store.doc) ELSE Dispatch(w[i], store.doc, {}), w[i])
    /\ w' # w

\* Etcd cannot be reached for a while, and some request fails: it is repeated, and so is a renewal.
CutOff(x) == x

\* worker.cut_off.
Outage(i) ==
    /\ Pay("outages")
    /\ w[i].pc \notin Ended \ {"member"} /\ ~IsBetween(w[i])
    /\ Become(i, CutOff(w[i]))
    /\ w' # w

HeldBy(x) == x.lease
Held(key) == \E i \in Slots : key = HeldBy(w[i])

Drop(key) == store' = Without(key) /\ UNCHANGED <<w, hist>>

\* system.environment; of etcd.
ExpireKey == \E key \in store.keys : ~Held(key) /\ Drop(key) /\ UNCHANGED left

\* system.environment; of etcd.
LoseLease == \E key \in store.keys : Held(key) /\ Pay("lost_leases") /\ Drop(key)

DocumentExpires ==
    /\ store.ttl
    /\ store' = [store EXCEPT !.doc = NoDoc, !.ttl = FALSE]
    /\ hist' = Remember(store')
    /\ UNCHANGED w

\* system.environment; of etcd.
ExpireDocument == Pay("expiries") /\ DocumentExpires

\* doc, ttl: the document, and whether it may expire; count: the version counter; dirs: the directories of versions; keys:
\* those with a lease; ready: which of them say "ready"; addresses: of rank 0, by version; floor: what etcd's index exceeds.
Empty(floor) == [doc |-> NoDoc, ttl |-> FALSE, count |-> NoCount, dirs |-> {}, keys |-> {}, ready |-> {},
                 addresses |-> {}, floor |-> floor]

\* The run's directory expires, or somebody removes it. What remains is etcd's index, which is at least floor.
\* system.environment; of etcd.
LoseRun ==
    /\ store # Empty(store.floor)
    /\ Pay("lost_runs")
    /\ store' = Empty(store.floor)
    /\ hist' = Remember(store')
    /\ UNCHANGED w

-----------------------------------------------------------------------------
Init ==
    /\ store = Empty(0)
    /\ w = [i \in Slots |-> Fresh(<<i, 0>>)]
    /\ left = [crashes |-> Crashes, restarts |-> Restarts, lost_replies |-> LostReplies,
               expiries |-> Expiries, lost_leases |-> LostLeases, rejoins |-> Rejoins,
               closes |-> Closes, deadlines |-> Deadlines, early_wakes |-> EarlyWakes,
               outages |-> Outages, lost_runs |-> LostRuns]
    /\ hist = [published |-> 0, reused |-> FALSE, closed |-> FALSE]

Opening(i) == Read(i) \/ Wait(i) \/ Create(i) \/ ReadCounter(i) \/ Recount(i) \/ Bump(i) \/ Publish(i)
Gathering(i) ==
    \/ Register(i) \/ Join(i) \/ AwaitPeers(i) \/ Freeze(i) \/ Ready(i) \/ Confirm(i) \/ AwaitFinal(i)
    \/ PublishAddress(i) \/ AwaitAddress(i)
Queueing(i) == CheckAlive(i) \/ Queue(i) \/ Announce(i) \/ Monitor(i) \/ AwaitOthers(i) \/ Destroy(i)
Ending(i) == Leave(i) \/ Withdraw(i) \/ CloseRead(i) \/ Close(i) \/ CloseCreate(i) \/ SeeClosed(i)

Progress(i) == Opening(i) \/ Gathering(i) \/ Queueing(i) \/ Ending(i)

Decision(i) == Succeed(i) \/ FailForGood(i)

\* Faults of single workers, and what their users do.
Mishap(i) ==
    \/ LoseReply(i) \/ Crash(i) \/ Deadline(i) \/ WakeEarly(i) \/ Outage(i)
    \/ Restart(i) \/ StartClosing(i) \/ Decision(i)

Next ==
    \/ \E i \in Slots : Progress(i)
    \/ \E i \in Slots : LastCallOver(i)
    \/ \E i \in Slots : OthersStay(i)
    \/ \E i \in Slots : Mishap(i)
    \/ \E i \in Slots : Rejoin(i)
    \/ ExpireKey
    \/ LoseLease
    \/ ExpireDocument
    \/ LoseRun

Spec == Init /\ [][Next]_vars

-----------------------------------------------------------------------------
(* What must hold (spec/etcd.py) *)

Members == {i \in Slots : w[i].pc = "member"}

TypeOK ==
    /\ store.doc.status \in {"absent", "setup", "joinable", "frozen", "final", "closed"}
    /\ store.doc.size \in Nat
    /\ store.ttl \in BOOLEAN
    /\ store.count \in NoCount .. store.floor
    /\ store.ready \subseteq store.keys
    /\ \A i \in Slots :
          /\ w[i].id \in {i} \X Nat
          /\ w[i].pc \in STRING
          /\ w[i].version \in Nat
          /\ w[i].rank \in Nat \cup {-1}
          /\ w[i].world \in Nat
          /\ w[i].mixed \in BOOLEAN
          /\ w[i].outcome \in {"", "succeeded", "failed"}
    /\ \A b \in DOMAIN left : left[b] \in Nat
    /\ hist \in [published : Nat, reused : BOOLEAN, closed : BOOLEAN]

RankUnique ==
    \A i, j \in Members :
        i # j => <<w[i].version, w[i].rank>> # <<w[j].version, w[j].rank>>

RanksDense == \A i \in Members : w[i].rank \in 0 .. (w[i].world - 1)

WorldAgree == \A i, j \in Members : w[i].version = w[j].version => w[i].world = w[j].world

WorldBounds == \A i \in Members : w[i].world \in MinOf(w[i]) .. MaxOf(w[i])

\* The participants that lead nobody have each said so in their keep-alive: a confirmation stands for nobody else's.
FinalAllConfirmed ==
    store.doc.status = "final" =>
        /\ Covered(store.doc)
        /\ Len(store.doc.keeps) = store.doc.size
        /\ Leader(store.doc) # None =>
              \A k \in 2 .. Len(Owned(store.doc)) :
                  LET key == AliveKey(store.doc.version, Owned(store.doc)[k])
                  IN  key \in store.keys => key \in store.ready

OneLiveVersion ==
    \A i, j \in Members : w[i].version < w[j].version => MembershipStatus(w[i]) > 0

VersionNeverReused == ~hist.reused

\* The mark may run out, but no worker replaces it or is about to delete it.
ClosedIsFinal ==
    /\ hist.closed => store.doc.status = "closed"
    /\ \A i \in Slots : w[i].pc = "destroy" => w[i].seen.status # "closed"

IsBehind(x) == x.pc \in {"alive", "queue", "announce", "monitor", "destroy"}
WaitingWorkers(v) == {i \in Slots : w[i].version = v /\ IsBehind(w[i])}

CountMatchesWaiters ==
    store.doc.status = "final" =>
        LET live == Cardinality(WaitingWorkers(store.doc.version))
            leased == Cardinality({k \in store.keys : k[1] = "waiter" /\ k[2] = store.doc.version})
            announced == Cardinality({i \in WaitingWorkers(store.doc.version) :
                                          w[i].pc = "monitor" /\ w[i].lease \in store.keys \cup {None}})
        IN  Waiting(store.doc) \in announced .. (IF live > leased THEN live ELSE leased)

\* To whom the promises about MembershipStatus are made.
Promised == Members

\* A member that is told of waiting workers has room for one, or its version is over anyway.
ToldIfRoom ==
    \A i \in Promised :
        MembershipStatus(w[i]) > 0 /\ store.doc.status = "final" /\ store.doc.version = w[i].version
        /\ Elements(store.doc.keeps) \subseteq store.keys => store.doc.size < MaxOf(w[i])

RECURSIVE Attempts(_)
Attempts(k) == IF k < 0 THEN 0 ELSE w[k].id[2] + 1 + Attempts(k - 1)

OneSlotEach ==
    /\ store.doc.size <= Attempts(N - 1)
    /\ \A k, m \in DOMAIN store.doc.owners :
          k # m => store.doc.owners[k] = None \/ store.doc.owners[k] # store.doc.owners[m]

LeaseKept ==
    left.lost_leases = LostLeases /\ left.lost_runs = LostRuns =>
        \A i \in Members : KeepAliveKey(w[i], w[i].version) \in store.keys

NoFatalRace == \A i \in Slots : w[i].pc # "fatal"

\* Who gives up closes nothing, and nobody decides about a version that others have formed without it.
OnlyMembersDecide ==
    /\ left.closes = Closes => store.doc.status # "closed"
    /\ \A i \in Slots :
          w[i].pc = "close" /\ w[i].outcome # "" /\ w[i].seen.status = "final" => w[i].seen.version = w[i].version

\* Nobody works on for a job that has failed.
FailureIsTold == store.doc.outcome = "failed" => \A i \in Promised : MembershipStatus(w[i]) > 0

-----------------------------------------------------------------------------
(* What must come to pass (spec/etcd.py).      Time passes only while nobody has anything to do: a last call and a   *)
(* document's TTL are long against a request.  A member that is told may meet again; nobody counts on it.            *)

Awake(x) == IF x.pc \in Ended THEN MayFinish(x) ELSE Answered(x)

Quiet == \A i \in Slots : ~Awake(w[i])

\* fair.steps; of time.
LastCallEnds(i) == Quiet /\ LastCallOver(i)

\* fair.steps; of time, when every lease of the dead has run out.
OthersHaveStayed(i) == Quiet /\ (\A key \in store.keys : Held(key)) /\ OthersStay(i)

\* membership.leases, of those who wait.
KeepsDocument(x) ==
    \/ OwnsLastCall(x)
    \/ x.pc \in {"peers", "wait_final"} /\ x.rank # -1 /\ Leads(x, x.seen) /\ Len(Owned(x.seen)) = x.seen.size

\* fair.steps; of time.
RunOut == Quiet /\ (\A i \in Slots : ~KeepsDocument(w[i])) /\ DocumentExpires /\ UNCHANGED left

\* fair.steps; of the agent, which calls next_rendezvous again.
MeetAgain(i) == w[i].pc = "member" /\ MembershipStatus(w[i]) > 0 /\ MeetsAgain(i) /\ UNCHANGED left

Calm(i) == Progress(i) \/ LastCallEnds(i) \/ OthersHaveStayed(i)

Unfair == (\E i \in Slots : Mishap(i) \/ Rejoin(i) \/ MeetAgain(i)) \/ LoseLease \/ ExpireDocument \/ LoseRun

CalmFairness == \A i \in Slots : WF_vars(Calm(i))

TtlsRunOut == ExpireKey \/ RunOut

Fair == Init /\ [][(\E i \in Slots : Calm(i)) \/ Unfair \/ TtlsRunOut]_vars /\ CalmFairness /\ WF_vars(TtlsRunOut)

\* The same where no TTL runs out: nobody is to wait for one.
FairWithoutTtl == Init /\ [][(\E i \in Slots : Calm(i)) \/ Unfair]_vars /\ CalmFairness

IsClosed == store.doc.status = "closed"

Trying(x) == x.pc \notin Ended \cup {"withdraw", "close_read", "close", "close_create"}
Live(x) == Trying(x) \/ x.pc = "member"

\* Tries, or is a member that is not told to meet again: the agent of one that is may ask nothing for long.
Present(x) == Trying(x) \/ (x.pc = "member" /\ MembershipStatus(x) = 0)

\* Somebody tries to meet, and enough are present.
EnoughTry ==
    /\ ~IsClosed
    /\ \E i \in Slots : Trying(w[i])
    /\ Cardinality({i \in Slots : Present(w[i])}) >= Min

MinAreMembers ==
    /\ store.doc.status = "final"
    /\ Cardinality({i \in Members : w[i].version = store.doc.version}) >= Min

EventuallyFinal == EnoughTry ~> (MinAreMembers \/ ~EnoughTry)

\* Somebody's version is over, or lacks a member.
SomebodyUntold ==
    /\ ~IsClosed
    /\ \E i \in Members :
          /\ MembershipStatus(w[i]) = 0
          /\ \/ w[i].version < hist.published /\ w[i].version # store.doc.version
             \/ Cardinality({k \in Members : w[k].version = w[i].version}) < w[i].world

EventuallyTold == SomebodyUntold ~> ~SomebodyUntold

\* The document lists somebody whom nobody is.
DeadInDocument(d) ==
    \/ \E k \in 1 .. d.size :
          \A i \in Slots : Live(w[i]) =>
              IF d.owners[k] # None THEN w[i].id # d.owners[k]
              ELSE w[i].version # d.version \/ w[i].rank # k - 1
    \/ /\ d.status = "final"
       /\ Waiting(d)
             > Cardinality({i \in Slots : Trying(w[i]) /\ w[i].version = d.version /\ w[i].rank = -1})

DeadEntry ==
    /\ ~IsClosed
    /\ \E i \in Slots : Present(w[i])
    /\ \/ \E key \in store.keys : ~Held(key)
       \/ DeadInDocument(store.doc)

EventuallyFree == DeadEntry ~> ~DeadEntry

\* A closed run can be used again one day.
ClosedEnds == IsClosed ~> ~IsClosed

-----------------------------------------------------------------------------
(* Must be violated: each is a state that the checks above are about. *)

NeverFinal == store.doc.status # "final"
NeverLastCall == \A i \in Slots : w[i].pc # "freeze"
NeverWaiting == \A i \in Slots : w[i].pc # "monitor"
NeverCounted == store.doc.status = "final" => Waiting(store.doc) = 0
NeverVoid == \A i \in Slots : w[i].pc # "destroy"
NeverTwoVersions == \A i, j \in Members : w[i].version = w[j].version
NeverOvertaken == \A i \in Slots : w[i].pc = "publish" => store.count = w[i].version
NeverFoundOwnSlot == \A i \in Slots : w[i].pc = "publish" => RankOf(store.doc, w[i].id) = -1
NeverWithdrawing == \A i \in Slots : w[i].pc # "withdraw"
NeverMismatch == \A i \in Slots : w[i].pc # "mismatch"
NeverMixed == \A i \in Slots : ~w[i].mixed
NeverReopened ==
    \/ left.closes = Closes
    \/ hist.closed
    \/ store.doc.status # "joinable"
    \/ \E i \in Slots : w[i].pc \in {"close_read", "close", "close_create"}
NeverAddressed == store.addresses = {}
NeverOverruled == \A i \in Slots : w[i].pc # "overruled"
=============================================================================
