---------------------------- MODULE JobStepTrace ----------------------------
(***************************************************************************)
(* Validates each step of an agent's machine against the actions of Job.   *)
(*                                                                         *)
(* The agent is node 0, and node 1 stands for all others.  Its trace says  *)
(* what its phase and its workers were before and after the step, which    *)
(* record and assignment it had read, and what it has told the others.     *)
(* TLC tries the states of Job that fit, and prints the number of the step *)
(* if it changes nothing there or if an action of Job makes that change.   *)
(*                                                                         *)
(* Rounds are renumbered: 1 is the last one in which the node had workers, *)
(* and 2 is any other.  JobTrace checks ranks and the record's contents.   *)
(***************************************************************************)
EXTENDS Job, TLC

CONSTANT Steps      \* a sequence of records, whose fields tla/tools/agent/trace_steps.py explains
VARIABLES
    step,           \* the step that is tried
    number          \* its position in Steps, or 0 once it is taken

\* Most steps of the machine only read or wait.
ChangesNothing ==
    /\ StatesOf(step.before.phase) \cap StatesOf(step.after.phase) # {}
    /\ step.before.workers = step.after.workers /\ step.effect = ""

\* The record that the node had read.  If it knows of none, it acts as if its round went on.  So it does between rounds
\* on an ended record, which can be that of an earlier job under the same id.
KnownRecord ==
    LET isBetweenRounds == StatesOf(step.before.phase) \cup StatesOf(step.after.phase) \subseteq {"queuing", "joining"}
    IN  IF step.record.phase = "" \/ (step.record.phase \in Ended /\ isBetweenRounds)
        THEN [NoRecord EXCEPT !.round = 1, !.phase = "running"]
        ELSE [NoRecord EXCEPT !.round = step.record.round, !.phase = step.record.phase, !.doubt = step.record.doubt]

\* The states that fit what the node knew.  Its heartbeat may be gone only if it is cut off or says that it has stopped.
FittingState ==
    /\ \E intact \in {{}, Slots}, living \in {Slots, {1}} :
          /\ 0 \in living \/ step.is_cut_off \/ step.effect = "stopped"
          /\ store = [EmptyStore EXCEPT !.record = KnownRecord, !.members = <<1, 0>>, !.living = living, !.intact = intact,
                                        !.mail[0].action = step.assignment, !.mail[0].round = KnownRecord.round]
    /\ \E pc \in StatesOf(step.before.phase), leaving \in BOOLEAN :
          w = [i \in Slots |-> [Fresh EXCEPT !.pc = pc, !.workers = step.before.workers, !.leaving = leaving,
                                             !.given.round = 1, !.given.ranks.group_rank = 1]]

StepInit ==
    /\ \E steps \in {Steps} : number \in DOMAIN steps /\ step = steps[number]
    /\ IF ChangesNothing THEN Init ELSE FittingState /\ left = Budgets /\ hist = NoHistory

\* The actions of Job that an agent takes or sees.  An exit that the others do not learn of is a crash to them.
OwnAction == NodeStep(0) \/ OutlastOutage(0) \/ MarkStopped(0) \/ WorkersSucceed(0) \/ WorkersFail(0) \/ Crash(0)

HasEffect ==
    CASE step.effect = "" -> TRUE
      [] step.effect = "start" -> StartWorkers(0)
      [] step.effect = "stopped" -> 0 \in StoppedMembers({})'
      [] step.effect = "not needed" -> w'[0].pc = "not needed"
      [] OTHER -> store'.reports[0] = step.effect

StepNext ==
    /\ number > 0
    /\ IF ChangesNothing THEN UNCHANGED vars
       ELSE OwnAction /\ w'[0].pc \in StatesOf(step.after.phase) /\ w'[0].workers = step.after.workers /\ HasEffect
    /\ PrintT("right " \o ToString(number))
    /\ number' = 0 /\ UNCHANGED step
=============================================================================
