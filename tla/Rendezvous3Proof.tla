-------------------------- MODULE Rendezvous3Proof --------------------------
(***************************************************************************)
(* An inductive invariant of Rendezvous3, for any number of workers and of *)
(* faults.  `rallypoint prove etcd3` checks it.  Each conjunct of          *)
(* Invariant may rely on those before it.                                  *)
(***************************************************************************)
EXTENDS Rendezvous3, ProofTypes

Given ==
    /\ N \in Nat /\ Min \in Nat /\ Max \in Nat /\ Others \in SUBSET Nat /\ OtherMin \in Nat /\ OtherMax \in Nat
    /\ Addresses \in BOOLEAN /\ LateGrants \in Nat
    /\ Crashes \in Nat /\ Restarts \in Nat /\ LostReplies \in Nat /\ Expiries \in Nat /\ LostLeases \in Nat
    /\ Rejoins \in Nat /\ Closes \in Nat /\ Deadlines \in Nat /\ Compactions \in Nat /\ LostRuns \in Nat
    /\ Min \in 1 .. Max /\ OtherMin \in 1 .. OtherMax

Small(n) == N = n /\ Max \in 1 .. n /\ OtherMax \in 1 .. n

Ids == Int \X Int
Docs == [status : STRING, created : Nat, modified : Nat, leader : Any, members : Seq(Ids), address : Any, waiting : Any]

Types ==
    /\ store \in [rev : Nat, doc : Docs, closed : Any, workers : Seq(Ids), asked : Any, confirmed : Any, leases : Any]
    /\ late \in FiniteSubsets([what : STRING, by : {None} \cup Ids, rev : Nat, doc : Docs, outcome : Any])
    /\ w \in [Slots -> [id : Ids, pc : STRING, version : Nat, rank : Int, world : Nat, lease : {None} \cup Ids,
                        address : Any, then : STRING, outcome : Any,
                        seen : [doc : Docs, workers : Seq(Ids), asked : Any, confirmed : Any]]]
    /\ left \in Any
    /\ hist \in [published : Nat, reused : BOOLEAN, unconfirmed : Any, reopened : BOOLEAN]

IsFinal(d) == d.status = "final"
Rewriting == {"freeze", "thaw", "finalise"}
Attempting == Rewriting \cup {"join", "wait", "foreign", "confirm", "gather", "look"}

\* Each node has its own slot, and a lease while it tries to join. Each late write is of a known kind.
Orderly ==
    /\ \A i \in Slots :
          /\ w[i].id[1] = i
          /\ w[i].then \notin Attempting \cup {"member"}
          /\ w[i].pc \in Attempting => w[i].lease # None
    /\ \A r \in late :
          /\ r.what \in {"join", "write", "confirm", "drop", "grant", "revoke", "close"}
          /\ r.what = "join" => r.by # None

\* The numbers of versions come from etcd's revision, so the next one is new.
NumbersAreNew ==
    /\ store.doc = NoDoc \/ (store.doc.created \in 1 .. store.rev /\ store.doc.modified \in 1 .. store.rev)
    /\ hist.published <= store.rev
    /\ store.doc # NoDoc /\ ~IsFinal(store.doc) => hist.published < Number(store.doc)

\* A worker that is about to change the list of members has not seen it final, so its compare fails if it is.
SeenIsPast ==
    \A i \in Slots :
        LET d == w[i].seen.doc
        IN  /\ d.modified <= store.rev
            /\ d.modified = store.doc.modified /\ IsFinal(store.doc) => IsFinal(d)
            /\ w[i].pc \in Rewriting => ~IsFinal(d)

\* A late write that gets through to a final document leaves its members as they are.
LateIsHarmless ==
    \A r \in late :
        /\ r.rev <= store.rev
        /\ r.what = "write" /\ r.rev = store.doc.modified /\ IsFinal(store.doc) =>
              IsFinal(r.doc) /\ r.doc.members = store.doc.members

\* While a member's version is in the store, it is final and says what the member holds.
MembersAsWritten ==
    \A i \in Members :
        /\ w[i].version \in 1 .. store.rev
        /\ w[i].version = Number(store.doc) =>
              /\ IsFinal(store.doc)
              /\ w[i].world = Len(store.doc.members)
              /\ store.doc.members[w[i].rank + 1] = w[i].id

\* A leader freezes a version only with at least Min candidates.
EnoughToFreeze == \A i \in Slots : w[i].pc = "freeze" => Len(Candidates(w[i], w[i].seen)) >= MinOf(w[i].id)

\* Every list of members, wherever it is, has a length that suits each of them.
Suits(d) == \A k \in DOMAIN d.members : Len(d.members) \in MinOf(d.members[k]) .. MaxOf(d.members[k])
SizesSuit == Suits(store.doc) /\ (\A i \in Slots : Suits(w[i].seen.doc)) /\ (\A r \in late : Suits(r.doc))

Invariant ==
    /\ Types /\ Orderly /\ NumbersAreNew /\ SeenIsPast /\ LateIsHarmless /\ RanksDense /\ MembersAsWritten
    /\ RankUnique /\ WorldAgree /\ VersionNeverReused /\ ClosedIsFinal /\ EnoughToFreeze /\ SizesSuit /\ WorldBounds

ReliesOn ==
    [Types |-> {Orderly}, Orderly |-> {},
     NumbersAreNew |-> {Orderly, SeenIsPast, LateIsHarmless},
     SeenIsPast |-> {Orderly, NumbersAreNew},
     LateIsHarmless |-> {Orderly, NumbersAreNew, SeenIsPast},
     RanksDense |-> {Orderly},
     MembersAsWritten |-> {Orderly, NumbersAreNew, SeenIsPast, LateIsHarmless, RanksDense},
     RankUnique |-> {Orderly, MembersAsWritten'},
     WorldAgree |-> {Orderly, MembersAsWritten'},
     EnoughToFreeze |-> {Orderly},
     SizesSuit |-> {Orderly, EnoughToFreeze},
     WorldBounds |-> {Orderly, SizesSuit'}]

Proved == RankUnique /\ RanksDense /\ WorldAgree /\ WorldBounds /\ FinalStays /\ VersionNeverReused /\ ClosedIsFinal
=============================================================================
