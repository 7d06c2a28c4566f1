------------------------------ MODULE JobTrace ------------------------------
(***************************************************************************)
(* Validates the traces of real and simulated jobs against Job.            *)
(*                                                                         *)
(* An agent records each decision and each plan with what it had observed. *)
(* Job's own operators must give the same result for that observation.     *)
(* The confirmed writes of a job must form one history of the record, and  *)
(* workers may start only with the ranks of a plan that was sent to the    *)
(* store.  Whether the observations of the rendezvous were right is left   *)
(* to the traces of the protocols.                                         *)
(***************************************************************************)
EXTENDS Integers, Sequences, FiniteSets, TLC

CONSTANT Events     \* a sequence of records, whose field `kind` says which of the operators below judges each
VARIABLE position   \* the next event

\* Job with the options of the event's job, in the state that the event's agent had read.
In(e) == INSTANCE Job WITH
    N <- e.n, Min <- e.min, Max <- e.max, Unit <- e.unit, MaxRestarts <- e.max_restarts, PortCount <- 1,
    Host <- {}, Others <- {}, Rounds <- 0, Finishes <- 0, Failures <- 0, Hangs <- 0, Crashes <- 0, Blocks <- 0,
    Signals <- 0, Expiries <- 0, Outages <- 0, Timeouts <- 0, LostReplies <- 0, Stalls <- 0, BadAddresses <- 0,
    Probes <- 0, store <- e.store, w <- <<>>, left <- <<>>, hist <- <<>>

\* In a stored trace, a member may answer a doubt with a write that changes nothing else.
OnlyAnswersDoubt(e) ==
    LET r == e.seen.record
    IN  /\ r.doubt /\ r.round = e.me.round /\ r.phase \in In(e)!Active /\ ~e.me.fatal_exit
        /\ e.action = In(e)!Write([r EXCEPT !.doubt = FALSE])

\* The member has done what Job prescribes.
DecisionIsRight(e) == In(e)!Decision(e.me, e.seen) = e.action \/ OnlyAnswersDoubt(e)

\* So has the coordinator.  It has numbered the workers in the order of their nodes, without gaps.
PlanIsRight(e) ==
    LET FirstRank[k \in 1 .. (Len(e.ranks) + 1)] == IF k = 1 THEN 0 ELSE FirstRank[k - 1] + e.ranks[k - 1].workers
    IN  /\ In(e)!CompletePlan(e.returning, e.lost_host) = e.plan
        /\ \A k \in DOMAIN e.ranks :
              /\ e.ranks[k].group_rank = k - 1
              /\ e.ranks[k].first_rank = FirstRank[k]
              /\ e.ranks[k].world_size = FirstRank[Len(e.ranks) + 1]

\* A value of the record is replaced at most as often as it was written: no two writes have won the same comparison.
HistoryIsLinear(e) == Cardinality(e.successors) <= e.times_sent

\* The node starts its workers with the ranks that a plan for this round gave it.
StartWasPlanned(e) == e.ranks \in e.planned

IsRight(e) ==
    CASE e.kind = "decision" -> DecisionIsRight(e)
      [] e.kind = "plan" -> PlanIsRight(e)
      [] e.kind = "write" -> HistoryIsLinear(e)
      [] e.kind = "start" -> StartWasPlanned(e)

Init == position = 1

\* Each step checks one event, and prints its position if it is wrong.
Next ==
    /\ position <= Len(Events)
    /\ \E e \in {Events[position]} : IF IsRight(e) THEN TRUE ELSE PrintT("wrong " \o ToString(position))
    /\ position' = position + 1
=============================================================================
