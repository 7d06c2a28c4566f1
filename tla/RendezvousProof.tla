--------------------------- MODULE RendezvousProof ---------------------------
(***************************************************************************)
(* An inductive invariant of Rendezvous, for any number of our workers and *)
(* of faults.  `rallypoint prove etcd` checks it.  Each conjunct of        *)
(* Invariant may rely on those before it.                                  *)
(***************************************************************************)
EXTENDS Rendezvous, ProofTypes

Given ==
    /\ N \in Nat /\ Min \in Nat /\ Max \in Nat /\ Others \in SUBSET Nat /\ OtherMin \in Nat /\ OtherMax \in Nat
    /\ Bootstrap \in BOOLEAN
    /\ Crashes \in Nat /\ Restarts \in Nat /\ LostReplies \in Nat /\ Expiries \in Nat /\ LostLeases \in Nat
    /\ Rejoins \in Nat /\ Closes \in Nat /\ Deadlines \in Nat /\ EarlyWakes \in Nat /\ Outages \in Nat /\ LostRuns \in Nat
    /\ Min \in 1 .. Max /\ OtherMin \in 1 .. OtherMax

Small(n) == N = n

Ids == Int \X Int
Keys == STRING \X Int \X Ids
Docs == [status : STRING, version : Nat, size : Nat, bounds : {None} \cup (Int \X Int), owners : Seq(Any),
         frozen : BOOLEAN, keeps : Any, waiting : Any, creator : {None} \cup Ids, waiters : Any, outcome : STRING]

Types ==
    /\ store \in [doc : Docs, ttl : BOOLEAN, count : Int, dirs : Any, keys : FiniteSubsets(Keys), ready : Any,
                  addresses : Any, floor : Nat]
    /\ w \in [Slots -> [id : Ids, pc : STRING, seen : Docs, version : Nat, rank : Int, world : Nat,
                        lease : {None} \cup Keys, guests : Seq(Any), mixed : BOOLEAN, outcome : STRING]]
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

\* Etcd's index is above all numbers that were drawn, and the counter is not below the version under way.
CounterIsAhead ==
    /\ store.count \in NoCount .. store.floor
    /\ hist.published <= store.floor
    /\ Doc.version <= hist.published
    /\ Doc.version > 0 => Doc.version <= store.count
    /\ \A i \in Slots :
          /\ w[i].pc = "bump" => w[i].seen.version < w[i].version
          /\ HasDrawn(w[i]) => w[i].version \in 1 .. store.floor

\* Only a worker itself writes its placeholder, and only before it reads the counter.  So while the placeholder is there,
\* no version has been opened since, and the counter has not gone back.
HoldsSetup(x) == Doc = Setup(x)
NumberIsNew ==
    \A i \in Slots : HoldsSetup(w[i]) =>
        /\ w[i].pc = "bump" =>
              w[i].seen.version <= store.count /\ (w[i].seen.version = store.count => w[i].version > store.floor)
        /\ HasDrawn(w[i]) => w[i].version \in (hist.published + 1) .. store.count

\* The version for which a worker has a keep-alive, or is about to write one, has the worker's bounds.  That includes a
\* version that is about to be opened: two workers may draw the same number if the run's keys are lost in between.
Agrees(x, v) ==
    /\ v <= store.floor
    /\ Doc.version = v /\ IsOpen(Doc) => Doc.bounds = Bounds(x)
    /\ \A j \in Slots : HoldsSetup(w[j]) /\ HasDrawn(w[j]) /\ w[j].version = v => Bounds(w[j]) = Bounds(x)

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
    /\ Types /\ Orderly /\ WrittenSound /\ CounterIsAhead /\ NumberIsNew /\ KeepAlivesAgree /\ SeenFits
    /\ TakenDense /\ TakenSuits /\ TakenAsWritten /\ TakenAgree /\ VersionNeverReused

ReliesOn ==
    [Types |-> {Orderly, WrittenSound, CounterIsAhead}, Orderly |-> {},
     WrittenSound |-> {Orderly, SeenFits, CounterIsAhead},
     CounterIsAhead |-> {Orderly, NumberIsNew},
     NumberIsNew |-> {Orderly, CounterIsAhead, SeenFits},
     KeepAlivesAgree |-> {Orderly, WrittenSound', CounterIsAhead, CounterIsAhead', NumberIsNew, SeenFits},
     SeenFits |-> {Orderly, WrittenSound', KeepAlivesAgree, KeepAlivesAgree'},
     TakenDense |-> {Orderly, WrittenSound'},
     TakenSuits |-> {Orderly, WrittenSound', KeepAlivesAgree'},
     TakenAsWritten |-> {Orderly, WrittenSound, WrittenSound', SeenFits, NumberIsNew, CounterIsAhead', TakenDense},
     TakenAgree |-> {Orderly, TakenAsWritten'},
     VersionNeverReused |-> {Orderly, NumberIsNew}]

Proved == RankUnique /\ RanksDense /\ WorldAgree /\ WorldBounds /\ VersionNeverReused
=============================================================================
