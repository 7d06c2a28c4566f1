----------------------------- MODULE MixedGroup -----------------------------
(**************************************************************************************************)
(* What still holds under all faults if some nodes run PyTorch's handler.                         *)
(*                                                                                                *)
(* Some invariants of Rendezvous break then. Each formula here names one of them with the defects *)
(* of PyTorch that break it, and states the part that does not depend on those defects. The       *)
(* instance etcd-mixed checks these formulas, and all other invariants as they are. NoFatalRace   *)
(* has no such part, because only PyTorch's handler can raise (L-A, L-D, L-L, L-O, L-S).          *)
(**************************************************************************************************)
EXTENDS RendezvousPyTorch

\* The slots of our nodes.
OurSlots == Slots \ Theirs

\* The keys of the run have never been deleted.
NoRunWasLost == left.lost_runs = LostRuns

\* PyTorch's node uses a version's number again after a loss of the run (L-A), and if the write that opens a version
\* arrives late and replaces the placeholder of the next one (L-AC).
NumbersAreNew == NoRunWasLost /\ left.delays = Delays

\* These invariants tell versions apart by their numbers.
RanksAgreeInNewVersions == NumbersAreNew => RankUnique /\ WorldAgree /\ AddressOfRank0

\* OneLiveVersion breaks because PyTorch's member is not told that its version is over (L-W). Ours is.
OursAreTold ==
    NumbersAreNew => \A i \in Promised, j \in Members : w[i].version < w[j].version => MembershipStatus(w[i]) > 0

\* FinalAllConfirmed breaks because PyTorch's node can confirm twice (L-K). Ours becomes a member only if each
\* participant has confirmed at least once.
OursJoinConfirmed ==
    \A i \in Promised : IsExpected(w[i], store.doc, "final") /\ ~IsSetBack(w[i]) => IsFullyConfirmed(store.doc)

\* CountMatchesWaiters breaks because PyTorch's waiter is counted again, or after it has gone (L-B, L-C, L-M). The
\* number is never too low for our waiters.
OursAreCounted ==
    store.doc.status = "final" =>
        CountWaiting(store.doc) >= Cardinality({i \in WaitingWorkers(store.doc.version) \ Theirs :
                                                    w[i].id \in Elements(store.doc.waiters) /\ w[i].lease \in store.keys})

\* OneSlotEach breaks because PyTorch's node can join twice (L-J). Ours has only one place.
OursHaveOneSlot == Cardinality(Elements(Owned(store.doc))) = Len(Owned(store.doc))

\* LeaseKept breaks because PyTorch's member stops renewing after an outage (L-V). Ours goes on.
OursKeepLeases == NoKeyWasLost => \A i \in Promised : KeepAliveKey(w[i], w[i].version) \in store.keys

\* OnlyMembersDecide breaks because PyTorch's node closes the run when it gives up (R112). Ours does not.
OursCloseByDecision ==
    \A i \in OurSlots :
        w[i].pc \in {"close", "close_create"} =>
            /\ left.closes < Closes
            /\ w[i].outcome # "" /\ w[i].seen.status = "final" => w[i].seen.version = w[i].version

\* StopHasCause breaks because PyTorch's node raises, or closes the run without a decision. Ours then finds it closed.
OursStopForCause == \A i \in OurSlots : ~Live(w[i]) => MayStop(w[i]) \/ w[i].pc = "closed"

\* ClosedIsFinal lets only a closed document with a TTL disappear. PyTorch's has none (L-E), but is lost with the run.
ClosedUnlessLost == NoRunWasLost => ClosedIsFinal
=============================================================================
