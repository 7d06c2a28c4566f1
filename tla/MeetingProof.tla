---------------------------- MODULE MeetingProof ----------------------------
(***************************************************************************)
(* Why Meeting keeps its promises, for any number of workers: what is true *)
(* at first and stays true in each step, whatever the state before it.     *)
(***************************************************************************)
EXTENDS Meeting, ProofTypes

Given == Workers \in SUBSET Any /\ Sizes \in [Workers -> SUBSET Nat]
Small(n) == Workers = 1 .. n

OnlyParticipantsConfirm == version.confirmed \subseteq Participants(version)
SizeSuitsAll == \A x \in Participants(version) : Len(version.participants) \in Sizes[x]
NumberIsNew == version.participants # <<>> /\ ~version.final => version.number > last
FinalIsLast == version.final => version.number = last /\ last > 0 /\ version.participants # <<>>
NobodyIsAhead == \A x \in Members : held[x].version \in 1 .. last

MembersHaveTheirPlaces ==
    version.final =>
        \A x \in Members : held[x].version = version.number =>
            /\ held[x].world = Len(version.participants)
            /\ held[x].rank + 1 \in DOMAIN version.participants
            /\ version.participants[held[x].rank + 1] = x

Invariant ==
    /\ TypeOK
    /\ RankUnique
    /\ RanksDense
    /\ WorldAgree
    /\ WorldBounds
    /\ OneSlotEach
    /\ FinalAllConfirmed
    /\ OnlyParticipantsConfirm
    /\ SizeSuitsAll
    /\ NumberIsNew
    /\ FinalIsLast
    /\ NobodyIsAhead
    /\ MembersHaveTheirPlaces

Proved ==
    /\ RankUnique /\ RanksDense /\ WorldAgree /\ WorldBounds /\ OneSlotEach /\ FinalAllConfirmed
    /\ VersionNeverReused /\ ClosedIsFinal
=============================================================================
