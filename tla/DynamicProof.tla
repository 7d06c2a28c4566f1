---------------------------- MODULE DynamicProof ----------------------------
(***************************************************************************)
(* An inductive invariant of Dynamic, for any number of our nodes and of   *)
(* faults.  `rallypoint prove dynamic` checks it.  Each conjunct of        *)
(* Invariant may rely on those before it.  The proof includes the batches  *)
(* of DynamicBatch, in the runs in which the store is never lost.          *)
(***************************************************************************)
EXTENDS DynamicBatch, ProofTypes

Given ==
    /\ N \in Nat /\ Min \in Nat /\ Max \in Nat /\ Others \in SUBSET Nat /\ OtherMin \in Nat /\ OtherMax \in Nat
    /\ Host \in SUBSET Slots /\ Theirs = {}
    /\ Crashes \in Nat /\ Restarts \in Nat /\ Pauses \in Nat /\ Rejoins \in Nat /\ Finishes \in Nat
    /\ Failures \in Nat /\ LostReplies \in Nat /\ Deadlines \in Nat /\ LostRuns \in Nat /\ Hangs \in Nat
    /\ Min \in 1 .. Max /\ OtherMin \in 1 .. OtherMax

Small(n) == N = n

StoreStays == LostRuns = 0 /\ Host = {}
Batches == StoreStays /\ \E i \in Slots : Batch(i)
OtherActions == Batches

Ids == Int \X Int
Docs == [round : Int, complete : BOOLEAN, participants : FiniteSubsets(Ids \X Int), size : Int, last_call : BOOLEAN,
         closed : BOOLEAN, waiting : SUBSET Ids, spares : Any, beating : SUBSET Ids, outcome : Any, bounds : Any]

Types ==
    /\ store \in [document : Docs, rounds : Any, silent : SUBSET Ids, away : STRING]
    /\ w \in [Slots -> [id : Ids, pc : STRING, seen : [document : Docs, lost : SUBSET Ids], version : Int, rank : Int,
                        world : Int, roster : Seq(Any), expected : Any, address : Any, then : STRING, outcome : Any]]
    /\ left \in [lost_runs : Int, crashes : Int, restarts : Int, pauses : Int, rejoins : Int, finishes : Int,
                 failures : Int, lost_replies : Int, deadlines : Int, hangs : Int]
    /\ hist \in Any

Doc == store.document

\* Each node has its own slot and a known pc, and completes only a round that it has seen incomplete.
Orderly ==
    /\ left.lost_runs \in 0 .. LostRuns
    /\ \A i \in Slots :
          /\ w[i].id[1] = i /\ w[i].id[2] >= 0
          /\ w[i].pc \in Lines \cup Returned \cup Ended
          /\ w[i].pc = "withdraw" => w[i].then \in Ended
          /\ w[i].pc = "complete" => ~w[i].seen.document.complete

\* In a complete round, the ranks are below its size, and each belongs to one node.
WrittenDense == Doc.complete => \A p \in Doc.participants : p[2] \in 0 .. (Doc.size - 1)
WrittenUnique == Doc.complete => \A p, q \in Doc.participants : p[2] = q[2] <=> p[1] = q[1]

\* A node's rank is below its world size, and the node is in its own roster.
TakenDense == \A i \in Ranked : w[i].rank \in 0 .. (w[i].world - 1)
InOwnRoster == \A i \in Ranked : w[i].id \in Elements(w[i].roster)

\* Without batches, only a node itself writes its name.  So this holds even after the store has lost everything.
WhileInside ==
    ~StoreStays => \A i \in Ranked, p \in Doc.participants :
        p[1] = w[i].id => Doc.complete /\ Doc.size = w[i].world /\ p[2] = w[i].rank

\* Until the store is lost, rounds only go up, and a complete round gives no rank a second time.
WhileCurrent ==
    ~Lost => \A i \in Ranked :
        /\ w[i].version <= Doc.round
        /\ w[i].version = Doc.round =>
              Doc.complete /\ Doc.size = w[i].world /\ \A p \in Doc.participants : p[2] = w[i].rank => p[1] = w[i].id

\* Until the store is lost, the nodes of one round have different ranks and the same world size.
TakenAgree ==
    ~Lost => \A i, j \in Ranked : i # j /\ w[i].version = w[j].version => w[i].rank # w[j].rank /\ w[i].world = w[j].world

\* A node writes itself into a document only if all who stay in it have its bounds.
BoundsOf(id) == <<MinOf(id), MaxOf(id)>>
AllBeat(d) == Inside(d) \cup d.waiting \subseteq d.beating
SameBounds(d) == \A id \in d.beating : d.bounds = BoundsOf(id)
SeenOneKind == \A i \in Slots : AllBeat(w[i].seen.document) /\ SameBounds(w[i].seen.document)
EntersItsKind ==
    \A i \in Slots : w[i].pc \in {"enter", "leave"} =>
        \A id \in w[i].seen.document.beating \ w[i].seen.lost : BoundsOf(id) = BoundsOf(w[i].id)
WrittenAllBeat == AllBeat(Doc)
WrittenOneKind == SameBounds(Doc)

\* A node completes a round only if it takes part, and has seen enough participants and none of them lost.
NobodyLost(x) == \A id \in Inside(x.seen.document) : id \in x.seen.lost => id = x.id
CompletesEnough ==
    \A i \in Slots :
        LET d == w[i].seen.document
        IN  /\ w[i].pc = "wait" => NobodyLost(w[i])
            /\ w[i].pc = "complete" => NobodyLost(w[i]) /\ w[i].id \in Inside(d) /\ Count(d) >= MinOf(w[i].id)

\* The size of a round is within the bounds of each participant: in each view, in the store, and in each node.
Suits(d) == \A id \in Inside(d) : IF d.complete THEN d.size \in MinOf(id) .. MaxOf(id) ELSE Count(d) < MaxOf(id)
SeenSuits == \A i \in Slots : Suits(w[i].seen.document)
WrittenSuits == Suits(Doc)
TakenSuits == \A i \in Ranked : w[i].world \in MinOf(w[i].id) .. MaxOf(w[i].id)

Invariant ==
    /\ Types /\ Orderly /\ WrittenDense /\ WrittenUnique /\ TakenDense /\ InOwnRoster
    /\ WhileInside /\ WhileCurrent /\ TakenAgree
    /\ WrittenAllBeat /\ WrittenOneKind /\ SeenOneKind /\ EntersItsKind /\ CompletesEnough
    /\ WrittenSuits /\ SeenSuits /\ TakenSuits

ReliesOn ==
    [Types |-> {Orderly}, Orderly |-> {},
     WrittenDense |-> {Orderly}, WrittenUnique |-> {Orderly},
     TakenDense |-> {Orderly, WrittenDense'},
     InOwnRoster |-> {Orderly, WrittenUnique'},
     WhileInside |-> {Orderly, WrittenDense', WrittenUnique'},
     WhileCurrent |-> {Orderly, WrittenDense', WrittenUnique'},
     TakenAgree |-> {Orderly, WhileCurrent, WrittenDense'},
     WrittenAllBeat |-> {Orderly},
     WrittenOneKind |-> {Orderly, WrittenAllBeat, EntersItsKind},
     SeenOneKind |-> {Orderly, WrittenAllBeat', WrittenOneKind'},
     EntersItsKind |-> {Orderly, WrittenAllBeat', WrittenOneKind'},
     CompletesEnough |-> {Orderly, WrittenAllBeat', WrittenOneKind'},
     WrittenSuits |-> {Orderly, WrittenAllBeat, WrittenAllBeat', WrittenOneKind, WrittenOneKind',
                       CompletesEnough, SeenSuits},
     SeenSuits |-> {Orderly, WrittenSuits'},
     TakenSuits |-> {Orderly, WrittenSuits'}]

Proved == RankUnique /\ RanksDense /\ WorldAgree /\ WorldBounds
=============================================================================
