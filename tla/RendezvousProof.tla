--------------------------- MODULE RendezvousProof ---------------------------
(***************************************************************************)
(* An inductive invariant of Rendezvous, for any number of our workers and *)
(* of faults.  `rallypoint prove etcd` checks it.  Each conjunct of        *)
(* Invariant may rely on those before it.                                  *)
(***************************************************************************)
EXTENDS Rendezvous, ProofTypes

Given ==
    /\ N \in Nat /\ Min \in Nat /\ Max \in Nat /\ Others \in SUBSET Nat /\ OtherMin \in Nat /\ OtherMax \in Nat
    /\ Addresses \in BOOLEAN
    /\ Bootstrap \in BOOLEAN
    /\ Crashes \in Nat /\ Restarts \in Nat /\ LostReplies \in Nat /\ Delays \in Nat /\ Expiries \in Nat /\ LostLeases \in Nat
    /\ Rejoins \in Nat /\ Closes \in Nat /\ Deadlines \in Nat /\ EarlyWakes \in Nat /\ Outages \in Nat /\ LostRuns \in Nat
    /\ Min \in 1 .. Max /\ OtherMin \in 1 .. OtherMax

Small(n) == N = n

Ids == Int \X Int
Keys == STRING \X Int \X Ids
Docs == [status : STRING, version : Nat, size : Nat, bounds : {None} \cup (Int \X Int), owners : Seq(Any),
         frozen : BOOLEAN, keeps : Any, waiting : Any, creator : {None} \cup Ids, serial : Nat, address : Any,
         waiters : Any, outcome : STRING]
Requests == [op : STRING, on : STRING, prev : Docs, new : Docs, m : Int, n : Int, key : {None} \cup Keys, ttl : BOOLEAN]

Types ==
    /\ store \in [doc : Docs, ttl : BOOLEAN, count : Int, dirs : Any, keys : FiniteSubsets(Keys), ready : Any,
                  addresses : Any, floor : Nat, late : FiniteSubsets(Requests)]
    /\ w \in [Slots -> [id : Ids, pc : STRING, seen : Docs, version : Nat, rank : Int, world : Nat,
                        lease : {None} \cup Keys, guests : Seq(Any), mixed : BOOLEAN, address : Any,
                        serial : Nat, reserved : Nat, outcome : STRING]]
    /\ left \in Any
    /\ hist \in [published : Nat, reused : BOOLEAN, closed : BOOLEAN]

Doc == store.doc
IsOpen(d) == d.status \in {"joinable", "frozen", "final"}

\* The workers that have taken a rank.
Ranked == {i \in Slots : w[i].pc \in {"member", "publish_address", "await_address"}}

\* A worker at one of these lines has a number for a version that it wants to open.
HasDrawn(x) == x.pc = "publish" \/ (x.pc = "register" /\ x.seen = NoDoc)

\* At these lines it takes part in the version that it has seen, or is about to.
TakesPart(x) == x.pc \in {"join", "peers", "freeze", "ready", "confirm", "wait_final"} \/ (x.pc = "register" /\ x.seen # NoDoc)

Lines ==
    Waits \cup Ended \cup
    {"read", "create", "counter", "recount", "bump", "publish", "register", "join", "freeze", "ready", "confirm",
     "publish_address", "await_address", "alive", "queue", "announce", "destroy", "leave", "withdraw", "close_read",
     "close", "close_create"}

\* Each node has its own slot and a known pc, and has guests only while it is about to admit them.
Orderly == \A i \in Slots : w[i].id[1] = i /\ w[i].pc \in Lines /\ (w[i].pc # "join" => w[i].guests = <<>>)

\* The size of a version is within the bounds that it was opened with.
IsSound(d) ==
    /\ d.status \in {"absent", "setup", "closed"} \/ IsOpen(d)
    /\ d.status = "absent" => d = NoDoc
    /\ d.status = "setup" => d.version = 0
    /\ IsOpen(d) =>
          /\ d.version > 0 /\ d.size = Len(d.owners) /\ d.bounds # None
          /\ IF d.status = "joinable" THEN d.size < d.bounds[2] ELSE d.size \in d.bounds[1] .. d.bounds[2]

WrittenSound == IsSound(Doc)

\* What a worker has seen at each line from which it writes a version.
SeenFits ==
    \A i \in Slots :
        LET x == w[i]
        IN  /\ TakesPart(x) => IsSound(x.seen) /\ x.seen.bounds = Bounds(x) /\ x.version = x.seen.version
            /\ TakesPart(x) => x.seen.status = IF x.pc \in {"ready", "confirm", "wait_final"} THEN "frozen" ELSE "joinable"
            /\ x.pc = "join" => x.seen.size + Len(x.guests) <= MaxOf(x)
            /\ TakesPart(x) => x.rank < x.seen.size
            /\ x.pc = "freeze" => x.rank = MinOf(x) - 1
            /\ x.pc \in {"alive", "queue", "announce"} => IsOpen(x.seen)

\* The late writes that would create a placeholder, and those that would replace one by a new version.
Reserves(r) == r.on = "doc" /\ r.new.status = "setup"
Opens(r) == r.on = "doc" /\ r.prev.status = "setup" /\ IsOpen(r.new)

\* Any other write keeps the number and the bounds of the version that it replaces, and the participants of a final one.
Continues(prev, new) ==
    IF IsOpen(new)
    THEN /\ IsOpen(prev) /\ new.version = prev.version /\ new.bounds = prev.bounds
         /\ prev.status = "final" => new.status = "final" /\ new.size = prev.size /\ new.owners = prev.owners
    ELSE new.version \in {0, prev.version}

\* Each late write is of a known kind, and does not set the counter back.
LateIsOrderly ==
    \A r \in store.late :
        /\ IsWrite(r) /\ r.on \in {"doc", "count", "address", "key"}
        /\ r.on = "key" => r.op = "delete" \/ (r.op \in {"create", "put", "cas"} /\ r.key # None)
        /\ r.on = "count" => r.m >= 0 /\ r.n >= 0 /\ (r.op # "create" => r.m < r.n)

\* A late write to the document is one that could have been made in time.
LateIsSound ==
    \A r \in store.late : r.on = "doc" =>
        /\ IsSound(r.prev) => IsSound(r.new)
        /\ Opens(r) \/ Continues(r.prev, r.new)

\* Can node x never create a placeholder with the name and the serial number of p, unless that is below limit?
IsSpent(p, x, limit) ==
    p.creator # None /\ p.creator[1] = x.id[1] => p.creator[2] <= x.id[2] /\ (p.creator = x.id => p.serial < limit)

\* A node's serial number is above those of its late writes, and not below that of any placeholder of its own.
SerialsGrow ==
    \A i \in Slots :
        LET x == w[i]
        IN  /\ x.reserved <= x.serial
            /\ Doc.status = "setup" => IsSpent(Doc, x, IF x.pc = "create" THEN x.serial ELSE x.serial + 1)
            /\ \A r \in store.late :
                  /\ Reserves(r) => IsSpent(r.new, x, x.serial)
                  /\ Opens(r) => IsSpent(r.prev, x, x.serial)

\* A placeholder that is still in flight is not in etcd, and no node and no other write expects it there.
IsTwin(p, q) == q.status = "setup" /\ p.creator = q.creator /\ p.serial = q.serial
LateSetupIsNew ==
    \A r \in store.late : Reserves(r) =>
        /\ ~IsTwin(r.new, Doc)
        /\ \A i \in Slots : w[i].pc \in {"counter", "recount", "bump"} \/ HasDrawn(w[i]) => ~IsTwin(r.new, Setup(w[i]))
        /\ \A s \in store.late :
              /\ Opens(s) => ~IsTwin(r.new, s.prev)
              /\ Reserves(s) /\ IsTwin(r.new, s.new) => s = r

\* Etcd's index is above all numbers that were drawn, and the counter is not below the version under way.
CounterIsAhead ==
    /\ store.count \in NoCount .. store.floor
    /\ hist.published <= store.floor
    /\ Doc.version <= hist.published
    /\ Doc.version > 0 => Doc.version <= store.count
    /\ \A i \in Slots :
          /\ w[i].pc = "bump" => w[i].seen.version < w[i].version
          /\ HasDrawn(w[i]) => w[i].version \in 1 .. store.floor

\* A worker reads the counter after it has seen its placeholder, which cannot go and come back.  So while the placeholder
\* is there, no version has been opened since, and the counter has not gone back.
HoldsSetup(x) == Doc = Setup(x)
NumberIsNew ==
    \A i \in Slots : HoldsSetup(w[i]) =>
        /\ w[i].pc = "bump" =>
              w[i].seen.version <= store.count /\ (w[i].seen.version = store.count => w[i].version > store.floor)
        /\ HasDrawn(w[i]) => w[i].version \in (hist.published + 1) .. store.count

\* The same holds for a late write that could open a version now.
MayOpen(r) == Opens(r) /\ Doc = r.prev
LateNumberIsNew == \A r \in store.late : MayOpen(r) => r.new.version \in (hist.published + 1) .. store.count

\* The version for which a worker has a keep-alive, or is about to write one, has the worker's bounds.  That includes a
\* version that is about to be opened: two workers may draw the same number if the run's keys are lost in between.
Agrees(x, v) ==
    /\ v <= store.floor
    /\ Doc.version = v /\ IsOpen(Doc) => Doc.bounds = Bounds(x)
    /\ \A j \in Slots : HoldsSetup(w[j]) /\ HasDrawn(w[j]) /\ w[j].version = v => Bounds(w[j]) = Bounds(x)
    /\ \A r \in store.late : MayOpen(r) /\ r.new.version = v => r.new.bounds = Bounds(x)

KeepAlivesAgree ==
    \A i \in Slots :
        /\ w[i].pc \in {"register", "publish"} => Agrees(w[i], w[i].version)
        /\ w[i].lease # None /\ w[i].lease[1] = "alive" => Agrees(w[i], w[i].lease[2])

TakenDense == \A i \in Ranked : w[i].rank \in 0 .. (w[i].world - 1)
TakenSuits == \A i \in Ranked : w[i].world \in MinOf(w[i]) .. MaxOf(w[i])

\* While the version of a worker with a rank is open, it is final and says what the worker holds.
TakenAsWritten ==
    \A i \in Ranked :
        /\ w[i].version <= hist.published
        /\ w[i].version = Doc.version /\ IsOpen(Doc) =>
              Doc.status = "final" /\ Doc.size = w[i].world /\ Doc.owners[w[i].rank + 1] = w[i].id

\* The nodes of one version have different ranks and the same world size.
TakenAgree ==
    \A i, j \in Ranked : i # j /\ w[i].version = w[j].version => w[i].rank # w[j].rank /\ w[i].world = w[j].world

Invariant ==
    /\ Types /\ Orderly /\ LateIsOrderly /\ WrittenSound /\ SerialsGrow /\ LateSetupIsNew /\ CounterIsAhead
    /\ NumberIsNew /\ LateNumberIsNew /\ KeepAlivesAgree /\ SeenFits /\ LateIsSound
    /\ TakenDense /\ TakenSuits /\ TakenAsWritten /\ TakenAgree /\ VersionNeverReused

ReliesOn ==
    [Types |-> {Orderly, LateIsOrderly, WrittenSound, CounterIsAhead}, Orderly |-> {},
     LateIsOrderly |-> {Orderly, CounterIsAhead},
     WrittenSound |-> {Orderly, LateIsOrderly, SeenFits, LateIsSound, CounterIsAhead},
     SerialsGrow |-> {Orderly, LateIsOrderly, SeenFits},
     LateSetupIsNew |-> {Orderly, LateIsOrderly, SerialsGrow, SeenFits},
     CounterIsAhead |-> {Orderly, LateIsOrderly, NumberIsNew, LateNumberIsNew, LateIsSound},
     NumberIsNew |-> {Orderly, LateIsOrderly, LateSetupIsNew, CounterIsAhead, SeenFits},
     LateNumberIsNew |-> {Orderly, LateIsOrderly, SerialsGrow, LateSetupIsNew, CounterIsAhead, NumberIsNew, SeenFits},
     KeepAlivesAgree |-> {Orderly, LateIsOrderly, WrittenSound', SerialsGrow, LateSetupIsNew, CounterIsAhead,
                          CounterIsAhead', NumberIsNew, LateNumberIsNew, SeenFits, LateIsSound},
     SeenFits |-> {Orderly, WrittenSound', KeepAlivesAgree, KeepAlivesAgree'},
     LateIsSound |-> {Orderly, LateIsOrderly, SeenFits, CounterIsAhead},
     TakenDense |-> {Orderly, WrittenSound'},
     TakenSuits |-> {Orderly, WrittenSound', KeepAlivesAgree'},
     TakenAsWritten |-> {Orderly, LateIsOrderly, WrittenSound, WrittenSound', SeenFits, LateIsSound, NumberIsNew,
                         LateNumberIsNew, CounterIsAhead', TakenDense},
     TakenAgree |-> {Orderly, TakenAsWritten'},
     VersionNeverReused |-> {Orderly, LateIsOrderly, NumberIsNew, LateNumberIsNew, LateIsSound}]

Proved == RankUnique /\ RanksDense /\ WorldAgree /\ WorldBounds /\ VersionNeverReused
=============================================================================
