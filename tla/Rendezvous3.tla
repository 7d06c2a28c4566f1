---------------------------- MODULE Rendezvous3 ----------------------------
(***************************************************************************)
(* The rendezvous on etcd's v3 API: a lease for each worker, one document  *)
(* that only its leader writes, versions numbered by etcd's revision.      *)
(* Twin of model/etcd3/ and spec/etcd3.py:                                 *)
(* actions and operators bear their names, and the state graphs are        *)
(* compared, edge by edge.                                                 *)
(***************************************************************************)
EXTENDS Integers, Sequences, FiniteSets

CONSTANTS
    N, Min, Max,        \* workers, bounds of the world size
    Others, OtherMin, OtherMax,
                        \* slots of workers that were started with other bounds
    Crashes, Restarts, LostReplies, Expiries, LostLeases, Rejoins, Closes, Deadlines, Compactions, LostRuns
                        \* how many of each fault and free choice

VARIABLES
    store,              \* etcd: revision of the document's last write, document, closed mark (its lease, the job's
                        \* outcome, the version), workers by create revision, which of them have asked since the
                        \* document was created, what they have confirmed, leases
    late,               \* writes that are still under way
    w,                  \* the workers, by slot
    left,               \* how many of each fault and free choice may still happen
    hist                \* what requirements on the past need

vars == <<store, late, w, left, hist>>

ASSUME Min \in 1 .. Max /\ OtherMin \in 1 .. OtherMax

Slots == 0 .. (N - 1)
None == <<>>
Elements(s) == {s[k] : k \in DOMAIN s}
First(s, n) == IF Len(s) <= n THEN s ELSE SubSeq(s, 1, n)
PlaceOf(s, id) == CHOOSE k \in DOMAIN s : s[k] = id

MinOf(id) == IF id[1] \in Others THEN OtherMin ELSE Min
MaxOf(id) == IF id[1] \in Others THEN OtherMax ELSE Max
Agree(id, other) == MinOf(id) = MinOf(other) /\ MaxOf(id) = MaxOf(other)

Ended == {"member", "closed", "overruled", "timed_out", "mismatch", "crashed"}
Between == {"leave", "close_read", "close_grant", "close"}

\* created, modified: etcd's revisions, counted by writes of the document.
NoDoc == [status |-> "absent", created |-> 0, modified |-> 0, leader |-> None, members |-> <<>>, waiting |-> 0]
Number(d) == d.created

-----------------------------------------------------------------------------
(* etcd (model/etcd3/store.py). A request: what, by whom, the revision that it compares with, the document that it writes. *)

Closing(id) == Append(id, 0)    \* the lease of the closed mark
Untold == "untold"              \* the outcome, if an older release closes the run; its version is then -1

Request(what, by, rev, doc) == [what |-> what, by |-> by, rev |-> rev, doc |-> doc, outcome |-> Untold]

MarkBy(s) == IF s.closed = None THEN None ELSE s.closed[1]

Register(s, id) ==
    [s EXCEPT !.workers = IF id \in Elements(@) THEN @ ELSE Append(@, id),
              !.asked = IF s.doc = NoDoc THEN @ ELSE @ \cup {id}]

PutDoc(s, d) ==
    [s EXCEPT !.rev = @ + 1,
              !.doc = [d EXCEPT !.created = IF s.doc = NoDoc THEN s.rev + 1 ELSE s.doc.created, !.modified = s.rev + 1]]

DropDoc(s) == [s EXCEPT !.doc = NoDoc, !.asked = {}]

\* The document goes when its leader does.
DocumentLease(leader) == leader

EndLease(s, lease) ==
    LET after == [s EXCEPT !.leases = @ \ {lease},
                           !.workers = SelectSeq(@, LAMBDA id : id # lease),
                           !.asked = @ \ {lease},
                           !.confirmed = {c \in @ : c[1] # lease},
                           !.closed = IF MarkBy(s) = lease THEN None ELSE @]
    IN  IF DocumentLease(s.doc.leader) = lease THEN DropDoc(after) ELSE after

\* A version is opened only if there is none, and written only as its author has seen it, while the run is not closed.
Vacant(s) == s.doc = NoDoc
Open(s) == s.closed = None
Unchanged(s, r) == s.doc.modified = r.rev
Rev(d) == d.modified

\* The compares of a request.
Holds(s, r) ==
    CASE r.what = "join" -> Vacant(s) /\ Open(s)
      [] r.what = "write" -> Unchanged(s, r) /\ Open(s)
      [] r.what \in {"confirm", "drop"} -> Unchanged(s, r)
      [] r.what = "close" /\ r.outcome # Untold -> s.doc.modified = r.rev /\ (r.outcome = "failed" \/ s.closed = None)
      [] OTHER -> TRUE

\* It names a lease that does not exist.
NoLease(s, r) ==
    CASE r.what = "join" -> r.by \notin s.leases
      [] r.what = "confirm" -> Holds(s, r) /\ r.by \notin s.leases
      [] r.what = "write" -> Holds(s, r) /\ DocumentLease(r.by) \notin s.leases \cup {None}
      [] r.what = "close" -> Holds(s, r) /\ Closing(r.by) \notin s.leases
      [] OTHER -> FALSE

Apply(s, r) ==
    IF NoLease(s, r) THEN s
    ELSE CASE r.what = "revoke" -> EndLease(s, r.by)
           [] r.what = "close" ->
                LET version == IF r.outcome = Untold THEN -1 ELSE IF s.doc = NoDoc THEN 0 ELSE Number(s.doc)
                IN  IF Holds(s, r) THEN [s EXCEPT !.closed = <<Closing(r.by), r.outcome, version>>] ELSE s
           [] r.what = "join" -> IF Holds(s, r) THEN PutDoc(Register(s, r.by), r.doc) ELSE Register(s, r.by)
           [] r.what = "write" -> IF Holds(s, r) THEN PutDoc(s, r.doc) ELSE s
           [] r.what = "drop" -> IF Holds(s, r) THEN DropDoc(s) ELSE s
           [] r.what = "confirm" ->
                IF Holds(s, r) THEN [s EXCEPT !.confirmed = {c \in @ : c[1] # r.by} \cup {<<r.by, r.rev>>}] ELSE s

-----------------------------------------------------------------------------
(* What a worker decides (model/etcd3/worker.py) *)

\* What it waits to change: the document, and for a leader all that is there.
View(s) == [doc |-> s.doc, workers |-> s.workers, asked |-> s.asked, confirmed |-> s.confirmed]
RunView(s) == [doc |-> s.doc, workers |-> <<>>, asked |-> {}, confirmed |-> {}]
NoView == RunView([doc |-> [NoDoc EXCEPT !.status = "unseen"]])

\* id: the slot, and how often its worker has started over; pc: the line of its table at which it stands; seen: the keys as
\* it was told them last; rank, world: its place, and the size of its group; lease: with which its key ends; then: the line
\* after "leave"; outcome: of its job.
Fresh(id) == [id |-> id, pc |-> "grant", seen |-> NoView, version |-> 0, rank |-> -1, world |-> 0,
              lease |-> None, then |-> "", outcome |-> ""]

NextId(x) == <<x.id[1], x.id[2] + 1>>

At(x, pc) == [Fresh(x.id) EXCEPT !.pc = pc, !.lease = x.lease]

\* It gives up its lease first: nobody is to wait for the TTL.
Leaving(x, then) == IF x.lease = None THEN At(x, then) ELSE [At(x, "leave") EXCEPT !.then = then]

\* What an attempt learns from the closed mark.
Told(s) == IF s.closed[2] = Untold THEN "" ELSE s.closed[2]
FoundClosed(x, s) == [Leaving(x, "closed") EXCEPT !.outcome = Told(s)]

Dispatch(x, s) ==
    LET d == s.doc
        here == [At(x, "wait") EXCEPT !.version = Number(d)]
    IN  IF s.closed # None THEN FoundClosed(x, s)
        ELSE IF d = NoDoc \/ x.version \notin {0, Number(d)} THEN At(x, "join")
        ELSE IF d.leader = x.id /\ d.status # "final" THEN [here EXCEPT !.pc = "gather"]
        ELSE IF d.status = "final" /\ x.id \in Elements(d.members)
             THEN [here EXCEPT !.pc = "member", !.rank = PlaceOf(d.members, x.id) - 1, !.world = Len(d.members)]
        ELSE IF ~Agree(x.id, d.leader) THEN [here EXCEPT !.pc = "foreign", !.seen = RunView(s)]
        ELSE IF d.status = "frozen" /\ x.id \in Elements(d.members)
             THEN [here EXCEPT !.pc = "confirm", !.seen = RunView(s)]
        ELSE [here EXCEPT !.seen = RunView(s)]

\* Who has not asked since the version was opened is still a member of the one before.
AskedAnew(id, v) == id \in v.asked

Candidates(x, v) ==
    LET Asks(id) == id # x.id /\ Agree(x.id, id) /\ AskedAnew(id, v)
    IN  <<x.id>> \o SelectSeq(v.workers, Asks)

Lost(v) == Elements(v.doc.members) \ Elements(v.workers)

Unconfirmed(v) ==
    {k \in 2 .. Len(v.doc.members) : <<v.doc.members[k], v.doc.modified>> \notin v.confirmed}

Lead(x, s) ==
    LET d == s.doc
        here == [At(x, "gather") EXCEPT !.seen = View(s), !.version = Number(d)]
    IN  IF s.closed # None \/ d = NoDoc \/ d.leader # x.id \/ d.status = "final" THEN Dispatch(x, s)
        ELSE IF d.status = "joinable" /\ Len(Candidates(x, s)) >= MaxOf(x.id) THEN [here EXCEPT !.pc = "freeze"]
        ELSE IF d.status = "frozen" /\ Lost(s) # {} THEN [here EXCEPT !.pc = "thaw"]
        ELSE IF d.status = "frozen" /\ Unconfirmed(s) = {} THEN [here EXCEPT !.pc = "finalise"]
        ELSE here

OwnsLastCall(x) ==
    /\ x.pc = "gather"
    /\ x.seen.doc.status = "joinable"
    /\ Len(Candidates(x, x.seen)) >= MinOf(x.id)

\* The mark says which version is closed, and how its job has ended.  Older releases do not look before they close.
MarkingUnseen(x) == Request("close", x.id, 0, NoDoc)
Marking(x) ==
    IF x.seen = NoView THEN MarkingUnseen(x)
    ELSE [Request("close", x.id, x.seen.doc.modified, NoDoc) EXCEPT !.outcome = x.outcome]

\* The write that the worker wants next.
Want(x) ==
    LET d == x.seen.doc
        Write(after) == Request("write", x.lease, Rev(d), [after EXCEPT !.created = 0, !.modified = 0])
    IN  CASE x.pc = "join" -> Request("join", x.lease, 0, [NoDoc EXCEPT !.status = "joinable", !.leader = x.id])
          [] x.pc = "confirm" -> Request("confirm", x.lease, d.modified, NoDoc)
          [] x.pc = "freeze" ->
                Write([d EXCEPT !.status = "frozen", !.members = First(Candidates(x, x.seen), MaxOf(x.id))])
          [] x.pc = "thaw" -> Write([d EXCEPT !.status = "joinable", !.members = <<>>])
          [] x.pc = "finalise" -> Write([d EXCEPT !.status = "final"])
          [] x.pc = "leave" -> Request("revoke", x.lease, 0, NoDoc)
          [] x.pc = "close" -> Marking(x)

\* The job of this member is what the run was closed for.
MayFinish(x) == store.closed # None /\ store.closed[2] # "failed" /\ store.closed[3] \in {-1, x.version}

\* How many want to be let in, if there is room.
Waiting(x) ==
    IF Len(store.doc.members) >= MaxOf(x.id) THEN 0
    ELSE Cardinality(Elements(Candidates(x, store)) \ Elements(store.doc.members))

\* What a member owes the others: none, or one request.  A registration that came late may have made it a part of a
\* version in the making.
Upkeep(x) ==
    LET d == store.doc
    IN  IF x.pc # "member" THEN {}
        ELSE IF d.status # "final" /\ x.id \in {d.leader} \cup Elements(d.members)
             THEN {Request("revoke", x.lease, 0, NoDoc)}
        ELSE IF d.leader # x.id THEN {}
        ELSE IF Lost(store) # {} THEN {Request("drop", None, Rev(d), NoDoc)}
        ELSE IF Waiting(x) = d.waiting \/ store.closed # None THEN {}
        ELSE {Request("write", x.lease, Rev(d), [d EXCEPT !.waiting = Waiting(x), !.created = 0, !.modified = 0])}

\* A member of a version that is over is told as if somebody waited.
Stale == 1

\* What num_nodes_waiting() answers to member x.
MembershipStatus(x) ==
    LET d == store.doc
    IN  IF store.closed # None /\ store.closed[2] = "failed" THEN 1
        ELSE IF x.pc = "closed" \/ MayFinish(x) THEN 0
        ELSE IF d = NoDoc \/ Number(d) # x.version THEN Stale
        ELSE IF x.rank + 1 \notin DOMAIN d.members \/ d.members[x.rank + 1] # x.id THEN 1
        ELSE d.waiting

-----------------------------------------------------------------------------
(* Steps (model/etcd3/system.py) *)

Become(i, x) == w' = [w EXCEPT ![i] = x]
Pay(what) == left[what] > 0 /\ left' = [left EXCEPT ![what] = @ - 1]
Quietly == UNCHANGED <<store, late, hist>>

Confirmed(s) ==
    /\ s.doc.status = "frozen"
    /\ \A k \in 2 .. Len(s.doc.members) :
          s.doc.members[k] \in Elements(s.workers) => <<s.doc.members[k], s.doc.modified>> \in s.confirmed

\* The store changes; something is remembered when a version becomes final.
Becomes(s) ==
    /\ store' = s
    /\ hist' =
        IF s.doc.status # "final" \/ store.doc.status = "final" THEN hist
        ELSE [published |-> IF Number(s.doc) > hist.published THEN Number(s.doc) ELSE hist.published,
              reused |-> hist.reused \/ Number(s.doc) <= hist.published,
              unconfirmed |-> hist.unconfirmed \/ ~Confirmed(store),
              reopened |-> hist.reopened \/ store.closed # None]

\* A line of the table that writes: then is the worker after it, unless its lease is gone.
Writes(i, then) ==
    /\ Becomes(Apply(store, Want(w[i])))
    /\ Become(i, IF NoLease(store, Want(w[i])) THEN Fresh(w[i].id) ELSE then)
    /\ UNCHANGED <<late, left>>

Granted(i, lease, then) ==
    /\ store' = [store EXCEPT !.leases = @ \cup {lease}]
    /\ Become(i, then)
    /\ UNCHANGED <<late, left, hist>>

Grant(i) == w[i].pc = "grant" /\ Granted(i, w[i].id, [At(w[i], "join") EXCEPT !.lease = w[i].id])
Join(i) == w[i].pc = "join" /\ Writes(i, Dispatch(w[i], Apply(store, Want(w[i]))))
Confirm(i) == w[i].pc = "confirm" /\ Writes(i, [w[i] EXCEPT !.pc = "wait"])
Freeze(i) == w[i].pc = "freeze" /\ Writes(i, [w[i] EXCEPT !.pc = "look"])
Thaw(i) == w[i].pc = "thaw" /\ Writes(i, [w[i] EXCEPT !.pc = "look"])
Finalise(i) == w[i].pc = "finalise" /\ Writes(i, [w[i] EXCEPT !.pc = "look"])
Leave(i) == w[i].pc = "leave" /\ Writes(i, [w[i] EXCEPT !.pc = w[i].then, !.then = "", !.lease = None])
CloseGrant(i) == w[i].pc = "close_grant" /\ Granted(i, Closing(w[i].id), [w[i] EXCEPT !.pc = "close"])

\* A run is closed once, but for a failure. A member has no say in a job that goes on without it.
ReadToClose(x, s) ==
    IF s.closed # None /\ (x.outcome # "failed" \/ s.closed[2] = "failed") THEN FoundClosed(x, s)
    ELSE IF x.outcome # "" /\ s.doc.status = "final" /\ Number(s.doc) # x.version THEN Leaving(x, "overruled")
    ELSE [x EXCEPT !.pc = "close_grant", !.seen = RunView(s)]

CloseRead(i) == w[i].pc = "close_read" /\ Become(i, ReadToClose(w[i], store)) /\ Quietly /\ UNCHANGED left

Close(i) ==
    /\ w[i].pc = "close"
    /\ Becomes(Apply(store, Want(w[i])))
    /\ Become(i, IF NoLease(store, Want(w[i])) THEN [w[i] EXCEPT !.pc = "close_grant"]
                 ELSE IF Holds(store, Want(w[i])) THEN [Leaving(w[i], "closed") EXCEPT !.outcome = w[i].outcome]
                 ELSE [w[i] EXCEPT !.pc = "close_read", !.seen = NoView])
    /\ UNCHANGED <<late, left>>

\* What it waits for is there: anything but what it has seen.
Woken(x) ==
    ~(/\ x.seen # NoView
      /\ store.closed = None
      /\ x.seen = IF x.pc \in {"gather", "look"} THEN View(store) ELSE RunView(store))

Awaits(i, then) == Woken(w[i]) /\ Become(i, then) /\ Quietly /\ UNCHANGED left

Wait(i) == w[i].pc = "wait" /\ Awaits(i, Dispatch(w[i], store))
AwaitOthers(i) == w[i].pc = "foreign" /\ Awaits(i, Dispatch(w[i], store))
Gather(i) == w[i].pc = "gather" /\ Awaits(i, Lead(w[i], store))
Look(i) == w[i].pc = "look" /\ Awaits(i, Lead(w[i], store))

Tend(i) == \E r \in Upkeep(w[i]) : Becomes(Apply(store, r)) /\ UNCHANGED <<late, w, left>>

SeeClosed(i) ==
    /\ w[i].pc = "member" /\ MayFinish(w[i])
    /\ Become(i, [At(w[i], "closed") EXCEPT !.version = w[i].version])
    /\ Quietly /\ UNCHANGED left

LeaseLost(x) == x.lease # None /\ x.lease \notin store.leases /\ x.pc \notin Ended \cup Between

SeeLeaseLost(i) == LeaseLost(w[i]) /\ Become(i, Fresh(w[i].id)) /\ Quietly /\ UNCHANGED left

LastCallOver(i) == OwnsLastCall(w[i]) /\ Become(i, [w[i] EXCEPT !.pc = "freeze"]) /\ Quietly /\ UNCHANGED left

OthersStay(i) ==
    /\ w[i].pc = "foreign"
    /\ Become(i, [Leaving(w[i], "mismatch") EXCEPT !.seen = w[i].seen, !.version = w[i].version])
    /\ Quietly /\ UNCHANGED left

MeetsAgain(i) == w[i].pc = "member" /\ Become(i, Leaving([w[i] EXCEPT !.id = NextId(w[i])], "grant")) /\ Quietly

Rejoin(i) == Pay("rejoins") /\ MeetsAgain(i)

StartClosing(i) == w[i].pc = "grant" /\ Pay("closes") /\ Become(i, At(w[i], "close_read")) /\ Quietly

\* A member decides about its job.
Decide(i, outcome) ==
    /\ w[i].pc = "member"
    /\ Become(i, [At(w[i], "close_read") EXCEPT !.version = w[i].version, !.outcome = outcome])
    /\ Quietly

Succeed(i) == Pay("closes") /\ Decide(i, "succeeded")
FailForGood(i) == Pay("closes") /\ Decide(i, "failed")

\* Who gives up closes nothing.
Decision(i) == Succeed(i) \/ FailForGood(i)

Crash(i) ==
    w[i].pc \notin Ended \ {"member"} /\ Pay("crashes") /\ Become(i, [Fresh(w[i].id) EXCEPT !.pc = "crashed"]) /\ Quietly

Restart(i) == w[i].pc = "crashed" /\ Pay("restarts") /\ Become(i, Fresh(NextId(w[i]))) /\ Quietly

Deadline(i) ==
    w[i].pc \notin Ended \cup Between /\ Pay("deadlines") /\ Become(i, Leaving(w[i], "timed_out")) /\ Quietly

\* Etcd no longer knows what has happened since the worker looked.
Compact(i) ==
    /\ w[i].pc \in {"wait", "foreign", "gather", "look"} /\ w[i].seen # NoView
    /\ Pay("compactions")
    /\ Become(i, [w[i] EXCEPT !.seen = NoView])
    /\ Quietly

\* No reply comes, and the worker repeats the request, which may arrive at any later moment.
LoseReply(i) ==
    /\ Pay("lost_replies")
    /\ \/ /\ w[i].pc \in {"join", "confirm", "freeze", "thaw", "finalise", "leave", "close"}
          /\ late' = late \cup {Want(w[i])}
       \/ \E r \in Upkeep(w[i]) : late' = late \cup {r}
    /\ UNCHANGED <<store, w, hist>>

Arrive == \E r \in late : Becomes(Apply(store, r)) /\ late' = late \ {r} /\ UNCHANGED <<w, left>>

Held(lease) == \E i \in Slots : w[i].lease = lease /\ w[i].pc # "closed"
IsMark(lease) == Len(lease) = 3
Dead == {lease \in store.leases : ~Held(lease) /\ ~IsMark(lease)}

Ends(lease) == Becomes(EndLease(store, lease)) /\ UNCHANGED <<late, w>>

ExpireLease == \E lease \in Dead : Ends(lease) /\ UNCHANGED left
LoseLease == \E lease \in store.leases : Held(lease) /\ Pay("lost_leases") /\ Ends(lease)
ExpireClosed == \E lease \in store.leases : IsMark(lease) /\ Pay("expiries") /\ Ends(lease)

Empty == [DropDoc(store) EXCEPT !.closed = None, !.workers = <<>>, !.confirmed = {}]

\* Somebody deletes all keys.
LoseRun == store # Empty /\ Pay("lost_runs") /\ store' = Empty /\ UNCHANGED <<late, w, hist>>

-----------------------------------------------------------------------------
Init ==
    /\ store = [rev |-> 0, doc |-> NoDoc, closed |-> None, workers |-> <<>>, asked |-> {}, confirmed |-> {},
                 leases |-> {}]
    /\ late = {}
    /\ w = [i \in Slots |-> Fresh(<<i, 0>>)]
    /\ left = [crashes |-> Crashes, restarts |-> Restarts, lost_replies |-> LostReplies, expiries |-> Expiries,
               lost_leases |-> LostLeases, rejoins |-> Rejoins, closes |-> Closes, deadlines |-> Deadlines,
               compactions |-> Compactions, lost_runs |-> LostRuns]
    /\ hist = [published |-> 0, reused |-> FALSE, unconfirmed |-> FALSE, reopened |-> FALSE]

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

Mishap(i) ==
    \/ LoseReply(i)
    \/ Crash(i)
    \/ Restart(i)
    \/ StartClosing(i)
    \/ Decision(i)
    \/ Deadline(i)
    \/ Compact(i)
    \/ Rejoin(i)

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

Spec == Init /\ [][Next]_vars

-----------------------------------------------------------------------------
(* What must hold (spec/etcd3.py) *)

Members == {i \in Slots : w[i].pc = "member"}

TypeOK ==
    /\ store.doc.status \in {"absent", "joinable", "frozen", "final"}
    /\ store.doc.modified <= store.rev
    /\ store.doc.status \in {"frozen", "final"} <=> store.doc.members # <<>>
    /\ store.doc.members # <<>> => store.doc.members[1] = store.doc.leader
    /\ \A i \in Slots :
          /\ w[i].id \in {i} \X Nat
          /\ w[i].pc \in STRING
          /\ w[i].version \in Nat
          /\ w[i].rank \in Nat \cup {-1}
          /\ w[i].world \in Nat
          /\ w[i].outcome \in {"", "succeeded", "failed"}
    /\ \A b \in DOMAIN left : left[b] \in Nat
    /\ hist \in [published : Nat, reused : BOOLEAN, unconfirmed : BOOLEAN, reopened : BOOLEAN]

RankUnique == \A i, j \in Members : i # j => <<w[i].version, w[i].rank>> # <<w[j].version, w[j].rank>>

RanksDense == \A i \in Members : w[i].rank \in 0 .. (w[i].world - 1)

WorldAgree == \A i, j \in Members : w[i].version = w[j].version => w[i].world = w[j].world

WorldBounds == \A i \in Members : w[i].world \in MinOf(w[i].id) .. MaxOf(w[i].id)

FinalAllConfirmed == left.lost_leases = LostLeases => ~hist.unconfirmed

FinalStays ==
    store.doc.status \in {"joinable", "frozen"} => \A i \in Members : w[i].version # Number(store.doc)

OneLiveVersion == \A i, j \in Members : w[i].version < w[j].version => MembershipStatus(w[i]) > 0

VersionNeverReused == ~hist.reused

ClosedIsFinal == ~hist.reopened

CountMatchesWaiters ==
    \A i \in Members :
        /\ store.doc.status = "final" /\ store.closed = None /\ store.doc.leader = w[i].id /\ Upkeep(w[i]) = {} =>
            LET leases == {lease \in store.leases : ~IsMark(lease)}
                inside == {w[k].lease : k \in {m \in Slots : w[m].id \in Elements(store.doc.members)}}
                waiting == {w[k].lease : k \in {m \in Slots : w[m].pc = "wait" /\ w[m].version = Number(store.doc)}}
            IN  IF Len(store.doc.members) >= Max THEN store.doc.waiting = 0
                ELSE store.doc.waiting \in
                        Cardinality((waiting \cap leases) \ inside) .. Cardinality(leases \ inside)

LeaseKept ==
    left.lost_leases = LostLeases /\ left.lost_runs = LostRuns =>
        \A i \in Members : store.doc # NoDoc /\ w[i].version = Number(store.doc) => w[i].id \in Elements(store.workers)

OnlyMembersDecide ==
    /\ left.closes = Closes => store.closed = None
    /\ \A i \in Slots :
          w[i].pc = "close" /\ w[i].outcome # "" /\ w[i].seen.doc.status = "final" =>
              w[i].version = Number(w[i].seen.doc)

FailureIsTold ==
    /\ store.closed # None /\ left.expiries = Expiries /\ left.lost_runs = LostRuns
    /\ \E i \in Slots : w[i].pc = "closed" /\ w[i].outcome = "failed"
    => \A i \in Members \cup {k \in Slots : w[k].pc = "closed" /\ w[k].version # 0} : MembershipStatus(w[i]) > 0

-----------------------------------------------------------------------------
(* What must come to pass, as in Rendezvous.tla.  Time passes only while nobody has anything to do; a member that is told *)
(* may meet again, but nobody counts on it.                                                                              *)

Awake(x) ==
    CASE x.pc = "member" -> MayFinish(x) \/ Upkeep(x) # {}
      [] x.pc \in Ended -> FALSE
      [] x.pc \in {"wait", "foreign", "gather", "look"} -> Woken(x) \/ LeaseLost(x)
      [] OTHER -> TRUE

Quiet == \A i \in Slots : ~Awake(w[i])

LastCallEnds(i) == Quiet /\ LastCallOver(i)

OthersHaveStayed(i) == Quiet /\ Dead = {} /\ OthersStay(i)

RunOut ==
    /\ Quiet
    /\ \A i \in Slots : ~OwnsLastCall(w[i])
    /\ \E lease \in store.leases : IsMark(lease) /\ Ends(lease)
    /\ UNCHANGED left

MeetAgain(i) == w[i].pc = "member" /\ MembershipStatus(w[i]) > 0 /\ MeetsAgain(i) /\ UNCHANGED left

Calm(i) == Progress(i) \/ LastCallEnds(i) \/ OthersHaveStayed(i)

Unfair == (\E i \in Slots : Mishap(i) \/ MeetAgain(i)) \/ Arrive \/ LoseLease \/ ExpireClosed \/ LoseRun

CalmFairness == \A i \in Slots : WF_vars(Calm(i))

TtlsRunOut == ExpireLease \/ RunOut

Fair == Init /\ [][(\E i \in Slots : Calm(i)) \/ Unfair \/ TtlsRunOut]_vars /\ CalmFairness /\ WF_vars(TtlsRunOut)

\* The same where no TTL runs out: nobody is to wait for one.
FairWithoutTtl == Init /\ [][(\E i \in Slots : Calm(i)) \/ Unfair]_vars /\ CalmFairness

IsClosed == store.closed # None

Trying(x) == x.pc \notin Ended /\ (x.pc \in Between => x.then = "grant")
Live(x) == Trying(x) \/ x.pc = "member"

\* Tries, or is a member that is not told to meet again: the agent of one that is may ask nothing for long.
Present(x) == Trying(x) \/ (x.pc = "member" /\ MembershipStatus(x) = 0)

EnoughTry ==
    /\ ~IsClosed
    /\ \E i \in Slots : Trying(w[i])
    /\ Cardinality({i \in Slots : Present(w[i])}) >= Min

MinAreMembers ==
    /\ store.doc # NoDoc
    /\ Cardinality({i \in Members : w[i].version = Number(store.doc)}) >= Min

EventuallyFinal == EnoughTry ~> (MinAreMembers \/ ~EnoughTry)

SomebodyUntold ==
    /\ ~IsClosed
    /\ \E i \in Members :
          /\ MembershipStatus(w[i]) = 0
          /\ Cardinality({k \in Members : w[k].version = w[i].version}) < w[i].world

EventuallyTold == SomebodyUntold ~> ~SomebodyUntold

DeadEntry ==
    /\ ~IsClosed
    /\ \/ \E lease \in store.leases : ~Held(lease)
       \/ /\ store.doc # NoDoc
          /\ ~({store.doc.leader} \cup Elements(store.doc.members) \subseteq {w[i].id : i \in {k \in Slots : Live(w[k])}})

EventuallyFree == DeadEntry ~> ~DeadEntry

ClosedEnds == IsClosed ~> ~IsClosed

-----------------------------------------------------------------------------
(* Must be violated: each is a state that the checks above are about. *)

NeverFinal == store.doc.status # "final"
NeverLastCall == \A i \in Slots : w[i].pc = "freeze" => Len(Candidates(w[i], w[i].seen)) >= MaxOf(w[i].id)
NeverWaiting == \A i \in Slots : w[i].pc = "wait" => w[i].seen.doc.status # "final"
NeverCounted == store.doc.waiting = 0
NeverThawed == \A i \in Slots : w[i].pc # "thaw"
NeverVoid == store.doc = NoDoc => Members = {}
NeverTwoVersions == \A i, j \in Members : w[i].version = w[j].version
NeverFoundOwnKey == \A i \in Slots : w[i].pc = "join" => w[i].id \notin Elements(store.workers)
NeverMismatch == \A i \in Slots : w[i].pc # "mismatch"
NeverOverruled == \A i \in Slots : w[i].pc # "overruled"
NeverFinishing == \A i \in Slots : w[i].pc = "closed" /\ w[i].version # 0 /\ IsClosed => store.doc # NoDoc
=============================================================================
