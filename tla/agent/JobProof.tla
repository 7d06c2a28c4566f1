------------------------------ MODULE JobProof ------------------------------
(***************************************************************************)
(* An inductive invariant of Job, for any number of nodes and of faults,   *)
(* and for any worker count and role of each node.  `rallypoint prove job` *)
(* checks it.  The lemmas say what a plan is, and the induction uses them  *)
(* in place of the definitions that compute the plan.                      *)
(*                                                                         *)
(* It assumes that the store is never lost or replaced: StoreLosses and    *)
(* NextJobs keep their default, so MayLoseStore is FALSE.                  *)
(***************************************************************************)
EXTENDS Job, ProofTypes

Given ==
    /\ N \in Nat /\ Min \in Nat /\ Max \in Nat /\ MaxRestarts \in Nat /\ Host \in SUBSET Nat /\ Others \in SUBSET Nat
    /\ Rounds \in Nat /\ Finishes \in Nat /\ Failures \in Nat /\ Crashes \in Nat /\ Expiries \in Nat
    /\ Signals \in Nat /\ Timeouts \in Nat /\ Hangs \in Nat /\ Blocks \in Nat /\ Outages \in Nat
    /\ LostReplies \in Nat /\ Stalls \in Nat /\ BadAddresses \in Nat /\ Probes \in Nat
    /\ Unit \in Nat /\ Unit > 0 /\ PortCount \in Nat

Small(n) == N = n

AnyWorkerCounts == WorkerCounts \in [Int -> Nat \ {0}]
AnyRoles == Roles \in [Int -> STRING]
ConstantLemmas == AnyWorkerCounts /\ AnyRoles

-----------------------------------------------------------------------------
(* The invariant. *)

Records == [round : Nat, phase : STRING, restarts : Int, cause : STRING, suspect : Any, streak : Any,
            replace_suspect : Any, missing : Any, expected : Any, full : Any, admitted : Any,
            last_suspect : Any, probed : Any, announced : Any, is_fatal : Any, doubt : BOOLEAN]
Offers == FiniteSubsets([node : Slots, round : Int, last_rank : Int, workers_running : BOOLEAN])
Ranks == [group_rank : Int, group_world_size : Any, first_rank : Int, world_size : Int,
          first_role_rank : Int, role_world_size : Any]
Assignments == [action : STRING, round : Int, restarts : Int, master : Int, port : Int, members : SUBSET Int,
                ranks : Ranks]
Coordinators == [offers : Offers, withdrawn : Any, has_read : BOOLEAN, record : Records, finished : Any, absent : Any,
                 stopped : SUBSET Slots]

Types ==
    /\ store \in [record : Records, members : Seq(Int), reports : [Slots -> STRING], failures : Any,
                  confirmed : SUBSET Int, port : Int, busy_ports : SUBSET Int, living : Any, joining : Offers,
                  intact : Any, coordinator : Coordinators, stalled : Coordinators, mail : [Slots -> Assignments],
                  unpublished : Any, collapsed : Any, culprit : Any, hangs : Any, saving : Any, save_overdue : Any,
                  closed : Any, listed : Any, copies : Any, rounds : Any, launch : Any, lost : Any]
    /\ w \in [Slots -> [pc : STRING, given : Assignments, workers : STRING, failure : STRING, report : STRING,
                        leaving : BOOLEAN, guarded : BOOLEAN, memory : Any]]
    /\ left \in Any     \* so the proof holds for all budgets, also for those with a default
    /\ hist \in Any

\* The assignments with which a node has started its workers, or is about to.
Held(i) == {a \in {w[i].given} : a.round > 0} \cup {a \in {store.mail[i]} : a.action = "start"}

Apart(i, one, j, other) == one + WorkerCount(i) <= other \/ other + WorkerCount(j) <= one
Fits(i, ranks) == 0 <= ranks.first_rank /\ ranks.first_rank + WorkerCount(i) <= ranks.world_size

NobodyIsAhead == \A i \in Slots : \A a \in Held(i) : a.round \in 1 .. Record.round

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

\* A node has workers only in a round, and whoever has or may start them in the recorded round is a member.
IdleHasNoWorkers == \A i \in Slots : Runs(i) => w[i].pc # "queuing" /\ w[i].given.round > 0
HeldByMembers ==
    \A i \in Slots : \A a \in Held(i) : a.round = Record.round =>
        i \in Members /\ a.port = store.port /\ \A k \in Slots : k \in Members => k \in a.members

\* Somebody is always left to stop running workers.  So they run neither after their lifetime, nor after a crash.
WorkersAreWatched == \A i \in Slots : Runs(i) => IsWatched(i)

\* Whatever says that a node has stopped its workers is true, and stays true.
ReportsAreTrue ==
    \A i \in Slots : store.reports[i] \in {"finished", "left", "withdrawn"} \/ i \in store.confirmed =>
        ~TakesPart(i, Record.round)
OfferedTruly(offers) == \A o \in offers : o.round <= Record.round /\ (~o.workers_running => ~TakesPart(o.node, o.round))
OffersAreTrue == OfferedTruly(store.joining) /\ OfferedTruly(Coordinator.offers) /\ OfferedTruly(store.stalled.offers)
ReadTruly(c) ==
    /\ c.record.round <= Record.round
    /\ \A i \in Slots : i \in c.stopped => ~TakesPart(i, c.record.round) /\ (c.record.round = Record.round => i \in Members)
SnapshotsAreTrue == ReadTruly(Coordinator) /\ ReadTruly(store.stalled)

\* So every earlier round has a member that takes no part in it any more.
EarlierRoundsAreBroken ==
    \A i \in Slots : \A a \in Held(i) : a.round < Record.round =>
        \E k \in Slots : k \in a.members /\ ~TakesPart(k, a.round)

\* So has a round in which workers have failed.
HasFailedWorkers(r) == r.phase = "suspected" \/ LetsWorkersFinish(r)
FatalExitEndsWorkers == \A i \in Slots : w[i].failure = "fatal" => ~Runs(i)
FailedRoundsAreBroken ==
    Record.round > 0 /\ HasFailedWorkers(Record) => \E k \in Slots : k \in Members /\ ~TakesPart(k, Record.round)

\* A port that a node may use is busy, and belongs to one round.
Used(i) == {a \in {w[i].given} : Runs(i)} \cup {a \in {store.mail[i]} : MayStart(i)}
UsedPortsAreBusy ==
    \A i \in Slots : \A a \in Used(i) : a.port \in store.busy_ports /\ (a.port = store.port => a.round = Record.round)
PortsAreApart == \A i, j \in Slots : \A a \in Used(i), b \in Used(j) : a.port = b.port => a.round = b.round

Invariant ==
    /\ Types /\ NobodyIsAhead /\ HeldAgree /\ HeldUnique /\ HeldFit /\ HeldCountAll
    /\ IdleHasNoWorkers /\ HeldByMembers /\ WorkersAreWatched /\ ReportsAreTrue /\ OffersAreTrue /\ SnapshotsAreTrue
    /\ EarlierRoundsAreBroken /\ FatalExitEndsWorkers /\ FailedRoundsAreBroken /\ UsedPortsAreBusy /\ PortsAreApart

-----------------------------------------------------------------------------
(* The plan, in each state that satisfies the invariant. *)

\* The members of a new round are the chosen nodes, each of them once.
ChosenType == Chosen \in Offers
Group == Names(Chosen)
GroupType == Group \in FiniteSubsets(Int)
GroupOffered == Group = Names(Chosen)
AboutGroup == GroupType /\ GroupOffered

PlacesType == Places \in [Group -> Int]

GroupRanksType == GroupRanks \in [Group -> Int]
FollowPlaces ==
    \A i, j \in Group : Places[i] < Places[j] \/ (Places[i] = Places[j] /\ i < j) => GroupRanks[i] < GroupRanks[j]
GroupRanksDense == IsNumbering(GroupRanks)
AboutGroupRanks == GroupRanksType /\ FollowPlaces /\ GroupRanksDense

NewMembersType == NewMembers \in Seq(Int)
InOrderOfRanks == \A i \in Group : NewMembers[GroupRanks[i] + 1] = i /\ GroupRanks[i] + 1 \in DOMAIN NewMembers
NobodyIsAdded == \A k \in DOMAIN NewMembers : NewMembers[k] \in Group /\ GroupRanks[NewMembers[k]] = k - 1
AboutNewMembers == NewMembersType /\ InOrderOfRanks /\ NobodyIsAdded

PlanType == PlanRound \in [action : STRING, record : Records, ordered : Seq(Int)]
PlanCountsRounds == PlanRound.record.round = Coordinator.record.round + (IF PlanRound.action = "start" THEN 1 ELSE 0)
PlanIsFenced == PlanRound.action = "start" /\ Coordinator.record.round > 0 => \E i \in Slots : i \in Coordinator.stopped
PlanFailsNoWorkers == HasFailedWorkers(PlanRound.record) => PlanRound.action # "start" /\ HasFailedWorkers(Coordinator.record)
AboutPlan == PlanType /\ PlanCountsRounds /\ PlanIsFenced /\ PlanFailsNoWorkers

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
    /\ ChosenType /\ AboutGroup /\ PlacesType /\ AboutGroupRanks /\ AboutNewMembers
    /\ AboutPlan /\ AboutNodes /\ AboutOrder /\ AboutPlannedRanks

-----------------------------------------------------------------------------

ReliesOn ==
    [Types |-> {PlanType, NodesPlanned},
     NobodyIsAhead |-> {PlanCountsRounds},
     HeldAgree |-> {NobodyIsAhead, PlanCountsRounds, NodesPlanned, PlannedAgree},
     HeldUnique |-> {NobodyIsAhead, PlanCountsRounds, NodesPlanned, PlannedUnique, PlannedUniqueInRole},
     HeldFit |-> {NodesPlanned, PlannedFit},
     HeldCountAll |-> {NobodyIsAhead, PlanCountsRounds, NodesPlanned, PlannedCountAll},
     IdleHasNoWorkers |-> {NobodyIsAhead},
     HeldByMembers |-> {NobodyIsAhead, PlanCountsRounds},
     WorkersAreWatched |-> {},
     ReportsAreTrue |-> {NobodyIsAhead, WorkersAreWatched, PlanCountsRounds},
     OffersAreTrue |-> {NobodyIsAhead, IdleHasNoWorkers, PlanCountsRounds},
     SnapshotsAreTrue |-> {ReportsAreTrue, OffersAreTrue, PlanCountsRounds},
     EarlierRoundsAreBroken |-> {NobodyIsAhead, HeldByMembers, SnapshotsAreTrue, PlanCountsRounds, PlanIsFenced},
     FatalExitEndsWorkers |-> {},
     FailedRoundsAreBroken |-> {NobodyIsAhead, FatalExitEndsWorkers, HeldByMembers, PlanCountsRounds, PlanFailsNoWorkers},
     UnguardedRoundIsBroken |-> {FailedRoundsAreBroken},
     UsedPortsAreBusy |-> {IdleHasNoWorkers, HeldByMembers, WorkersAreWatched, SnapshotsAreTrue, PlanCountsRounds},
     PortsAreApart |-> {IdleHasNoWorkers, HeldByMembers, SnapshotsAreTrue, UsedPortsAreBusy},
     GroupOffered |-> {}, PlacesType |-> {GroupOffered}, FollowPlaces |-> {}, GroupRanksDense |-> {FollowPlaces'},
     NewMembersType |-> {GroupRanksDense}, InOrderOfRanks |-> {GroupRanksDense}, NobodyIsAdded |-> {GroupRanksDense},
     PlanType |-> {}, PlanCountsRounds |-> {}, PlanIsFenced |-> {}, PlanFailsNoWorkers |-> {},
     NodesPlanned |-> {}, OrderType |-> {NodesPlanned}, OrderHasNoTies |-> {NodesPlanned},
     PlannedType |-> {}, PlannedUnique |-> {OrderHasNoTies}, PlannedUniqueInRole |-> {OrderHasNoTies},
     PlannedFit |-> {}, PlannedAgree |-> {}, PlannedCountAll |-> {},
     WorkerRanksUnique |-> {HeldUnique}, WorkerRanksDense |-> {HeldFit, HeldCountAll}, RoundAgrees |-> {HeldAgree},
     OneRoundAtATime |-> {NobodyIsAhead, IdleHasNoWorkers, EarlierRoundsAreBroken}, NoStaleWorkerJoins |-> {PortsAreApart}]

Proved == WorkerRanksUnique /\ WorkerRanksDense /\ RoundAgrees /\ OneRoundAtATime /\ NoStaleWorkerJoins
          /\ UnguardedRoundIsBroken
=============================================================================
