------------------------------ MODULE JobProof ------------------------------
(***************************************************************************)
(* An inductive invariant of Job, for any number of nodes and of faults,   *)
(* and for any worker count and role of each node.  `rallypoint prove job` *)
(* checks it.  The lemmas say what a plan is, and the induction uses them  *)
(* in place of the definitions that compute the plan.                      *)
(***************************************************************************)
EXTENDS Job, ProofTypes

Given ==
    /\ N \in Nat /\ Min \in Nat /\ Max \in Nat /\ MaxRestarts \in Nat /\ Host \in SUBSET Nat /\ Others \in SUBSET Nat
    /\ Rounds \in Nat /\ Finishes \in Nat /\ Failures \in Nat /\ Crashes \in Nat /\ Expiries \in Nat
    /\ Signals \in Nat /\ Timeouts \in Nat

Small(n) == N = n

AnyWorkerCounts == WorkerCounts \in [Int -> Nat \ {0}]
AnyRoles == Roles \in [Int -> STRING]
ConstantLemmas == AnyWorkerCounts /\ AnyRoles

-----------------------------------------------------------------------------
(* The invariant. *)

Records == [round : Nat, phase : STRING, restarts : Int, cause : Any, suspect : Any, streak : Any,
            replace_suspect : Any, missing : Any, expected : Any, full : Any, admitted : Any]
Offers == FiniteSubsets([node : Slots, round : Int, last_rank : Int, workers_running : BOOLEAN])
Ranks == [group_rank : Int, group_world_size : Any, first_rank : Int, world_size : Int,
          first_role_rank : Int, role_world_size : Any]
Assignments == [action : STRING, round : Int, restarts : Int, master : Int, ranks : Ranks]

Types ==
    /\ store \in [record : Records, members : Seq(Int), reports : Any, living : Any, joining : Offers, group : Offers,
                  withdrawn : Any, intact : Any, mail : [Slots -> Assignments], collapsed : Any]
    /\ w \in [Slots -> [pc : STRING, given : Assignments, workers : STRING, report : STRING, leaving : BOOLEAN]]
    /\ left \in Any
    /\ hist \in Any

\* The assignments with which a node has started its workers, or is about to.
Held(i) == {a \in {w[i].given} : a.round > 0} \cup {a \in {store.mail[i]} : a.action = "start"}

Apart(i, one, j, other) == one + WorkerCount(i) <= other \/ other + WorkerCount(j) <= one
Fits(i, ranks) == 0 <= ranks.first_rank /\ ranks.first_rank + WorkerCount(i) <= ranks.world_size

NobodyIsAhead == \A i \in Slots : \A a \in Held(i) : a.round \in 1 .. Record.round

\* Only the members of a round can resume it.
OnlyMembersResume ==
    /\ Record.round = 0 => Len(store.members) = 0
    /\ \A i \in Slots : \A a \in Held(i) : a.round = Record.round => i \in Members
    /\ \A o \in store.joining \cup store.group :
          o.round <= Record.round /\ (o.round = Record.round /\ o.round > 0 => o.node \in Members)

HeldAgree ==
    \A i, j \in Slots : \A a \in Held(i), b \in Held(j) : a.round = b.round =>
        a.ranks.world_size = b.ranks.world_size /\ a.master = b.master /\ a.restarts = b.restarts

HeldUnique ==
    \A i, j \in Slots : \A a \in Held(i), b \in Held(j) : i # j /\ a.round = b.round =>
        /\ Apart(i, a.ranks.first_rank, j, b.ranks.first_rank)
        /\ Role(i) = Role(j) => Apart(i, a.ranks.first_role_rank, j, b.ranks.first_role_rank)

HeldFit == \A i \in Slots : \A a \in Held(i) : Fits(i, a.ranks)

HeldCountAll ==
    LET total == CountWorkers(Members)
    IN  \A i \in Slots : \A a \in Held(i) : a.round = Record.round => a.ranks.world_size = total

Invariant == Types /\ NobodyIsAhead /\ OnlyMembersResume /\ HeldAgree /\ HeldUnique /\ HeldFit /\ HeldCountAll

-----------------------------------------------------------------------------
(* The plan, in each state that satisfies the invariant. *)

\* The members of a new round are the nodes that have met, each of them once.
Group == Names(store.group)
GroupType == Group \in FiniteSubsets(Int)
GroupOffered == Group = Names(store.group)
AboutGroup == GroupType /\ GroupOffered

PlacesType == Places \in [Group -> Int]

GroupRanksType == GroupRanks \in [Group -> Int]
FollowPlaces ==
    \A i, j \in Group : Places[i] < Places[j] \/ (Places[i] = Places[j] /\ i < j) => GroupRanks[i] < GroupRanks[j]
GroupRanksDense == IsNumbering(GroupRanks)
AboutGroupRanks == GroupRanksType /\ FollowPlaces /\ GroupRanksDense

NewMembersType == NewMembers \in Seq(Int)
NobodyIsLeftOut == Names(store.group) \subseteq Elements(NewMembers)
InOrderOfRanks == \A i \in Group : NewMembers[GroupRanks[i] + 1] = i /\ GroupRanks[i] + 1 \in DOMAIN NewMembers
NobodyIsAdded == \A k \in DOMAIN NewMembers : NewMembers[k] \in Group /\ GroupRanks[NewMembers[k]] = k - 1
AboutNewMembers == NewMembersType /\ InOrderOfRanks /\ NobodyIsLeftOut /\ NobodyIsAdded

PlanType == PlanRound \in [action : STRING, record : Records, ordered : Seq(Int)]
PlanCountsRounds == PlanRound.record.round = Record.round + (IF PlanRound.action = "start" THEN 1 ELSE 0)
PlanNamesAll ==
    PlanRound.action = "start" \/ Len(PlanRound.ordered) > 0 => Names(store.group) \subseteq Elements(PlanRound.ordered)
AboutPlan == PlanType /\ PlanCountsRounds /\ PlanNamesAll

\* Their workers get ranks that do not overlap, and that lie below the number of all workers.
Nodes == Elements(PlanRound.ordered)
NodesType == Nodes \in FiniteSubsets(Int)
NodesPlanned == Nodes = Elements(PlanRound.ordered)
AboutNodes == NodesType /\ NodesPlanned

OrderType == PlannedOrder \in [Nodes -> Int]
OrderHasNoTies == \A i, j \in Nodes : PlannedOrder[i] = PlannedOrder[j] => i = j
AboutOrder == OrderType /\ OrderHasNoTies

PlannedType == PlannedRanks \in [Nodes -> Ranks]
PlannedUnique == \A i, j \in Nodes : i # j => Apart(i, PlannedRanks[i].first_rank, j, PlannedRanks[j].first_rank)
PlannedUniqueInRole ==
    \A i, j \in Nodes : i # j /\ Role(i) = Role(j) =>
        Apart(i, PlannedRanks[i].first_role_rank, j, PlannedRanks[j].first_role_rank)
PlannedFit == \A i \in Nodes : Fits(i, PlannedRanks[i])
PlannedAgree == \A i, j \in Nodes : PlannedRanks[i].world_size = PlannedRanks[j].world_size
PlannedCountAll == LET total == CountWorkers(Nodes) IN \A i \in Nodes : PlannedRanks[i].world_size = total
AboutPlannedRanks ==
    PlannedType /\ PlannedUnique /\ PlannedUniqueInRole /\ PlannedFit /\ PlannedAgree /\ PlannedCountAll

StateLemmas ==
    /\ AboutGroup /\ PlacesType /\ AboutGroupRanks /\ AboutNewMembers
    /\ AboutPlan /\ AboutNodes /\ AboutOrder /\ AboutPlannedRanks

-----------------------------------------------------------------------------

ReliesOn ==
    [Types |-> {PlanType, PlanNamesAll, NodesPlanned},
     NobodyIsAhead |-> {PlanCountsRounds, PlanNamesAll},
     OnlyMembersResume |-> {NobodyIsAhead, PlanCountsRounds, PlanNamesAll},
     HeldAgree |-> {NobodyIsAhead, PlanCountsRounds, PlanNamesAll, NodesPlanned, PlannedAgree},
     HeldUnique |-> {NobodyIsAhead, PlanCountsRounds, PlanNamesAll, NodesPlanned, PlannedUnique, PlannedUniqueInRole},
     HeldFit |-> {PlanNamesAll, NodesPlanned, PlannedFit},
     HeldCountAll |-> {NobodyIsAhead, PlanCountsRounds, PlanNamesAll, NodesPlanned, PlannedCountAll},
     GroupOffered |-> {}, PlacesType |-> {GroupOffered}, FollowPlaces |-> {}, GroupRanksDense |-> {FollowPlaces'},
     NewMembersType |-> {GroupRanksDense}, InOrderOfRanks |-> {GroupRanksDense},
     NobodyIsLeftOut |-> {GroupOffered, InOrderOfRanks'}, NobodyIsAdded |-> {GroupRanksDense},
     PlanType |-> {}, PlanCountsRounds |-> {}, PlanNamesAll |-> {OnlyMembersResume, NobodyIsLeftOut},
     NodesPlanned |-> {}, OrderType |-> {NodesPlanned}, OrderHasNoTies |-> {NodesPlanned},
     PlannedType |-> {}, PlannedUnique |-> {OrderHasNoTies}, PlannedUniqueInRole |-> {OrderHasNoTies},
     PlannedFit |-> {}, PlannedAgree |-> {}, PlannedCountAll |-> {},
     WorkerRanksUnique |-> {HeldUnique}, WorkerRanksDense |-> {HeldFit, HeldCountAll}, RoundAgrees |-> {HeldAgree}]

Proved == WorkerRanksUnique /\ WorkerRanksDense /\ RoundAgrees
=============================================================================
