-------------------------------- MODULE Job --------------------------------
(***************************************************************************)
(* A whole job: from the rendezvous to the workers' ranks, restarts and    *)
(* the exit codes.  It is the same on every protocol, because it uses only *)
(* what Meeting promises: the nodes of one rendezvous agree on who is in.  *)
(*                                                                         *)
(* After a rendezvous, a coordinator makes a plan from the nodes' offers.  *)
(* During a round, the nodes agree on one record by compare-and-set.  When *)
(* workers fail, a roll call tells a worker failure from a lost node.      *)
(*                                                                         *)
(* Twin of model/job: both have the same state graph.                      *)
(***************************************************************************)
EXTENDS Integers, Sequences, FiniteSets

CONSTANTS
    N, Min, Max, MaxRestarts,
    Host,       \* the node that hosts the store, if any
    Others,     \* the nodes that run another command
    Rounds, Finishes, Failures, Crashes, Expiries, Signals, Timeouts     \* how often each of these may happen

VARIABLES
    store,      \* the record, the members and their reports, and the state of the rendezvous
    w,          \* w[i]: node i
    left,       \* what remains of each budget
    hist        \* the round before the recorded one; only properties read it

vars == <<store, w, left, hist>>

Slots == 0 .. (N - 1)
Nobody == -1
WorkerCounts == [i \in Int |-> 1 + (i % 2)]    \* TLC checks these counts and roles.  JobProof holds for any.
Roles == [i \in Int |-> IF i < 2 THEN "trainer" ELSE "server"]
WorkerCount(i) == WorkerCounts[i]
Role(i) == Roles[i]
Alive == {"idle", "joining", "member"}
Active == {"running", "finishing", "suspected", "regrouping"}
Ended == {"succeeded", "failed"}

Elements(s) == {s[k] : k \in DOMAIN s}
RankIn(s, i) == (CHOOSE k \in DOMAIN s : s[k] = i) - 1
Names(offers) == {o.node : o \in offers}
Below(i, S) == Cardinality({j \in S : j < i})
CountWorkers(S) == Cardinality(UNION {{i} \X (1 .. WorkerCount(i)) : i \in S})
NthSlot(n, S) == Cardinality({v \in Slots : Below(v + 1, S) <= n})    \* the slot in S that has n others below it

NoRecord == [round |-> 0, phase |-> "not started", restarts |-> 0, cause |-> "", suspect |-> Nobody, streak |-> 0,
             replace_suspect |-> FALSE, missing |-> {}, expected |-> 0, full |-> FALSE, admitted |-> {}]
NoRanks == [group_rank |-> 0, group_world_size |-> 0, first_rank |-> 0, world_size |-> 0,
            first_role_rank |-> 0, role_world_size |-> 0]
NoAssignment == [action |-> "", round |-> 0, restarts |-> 0, master |-> 0, ranks |-> NoRanks]
Fresh == [pc |-> "idle", given |-> NoAssignment, workers |-> "stopped", report |-> "", leaving |-> FALSE]

Init ==
    /\ store = [record |-> NoRecord, members |-> <<>>, reports |-> [i \in Slots |-> ""], living |-> {},
                joining |-> {}, group |-> {}, withdrawn |-> {}, intact |-> {},
                mail |-> [i \in Slots |-> NoAssignment], collapsed |-> FALSE]
    /\ w = [i \in Slots |-> Fresh]
    /\ left = [rounds |-> Rounds, finishes |-> Finishes, failures |-> Failures, crashes |-> Crashes,
               expiries |-> Expiries, signals |-> Signals, timeouts |-> Timeouts]
    /\ hist = [record |-> NoRecord, members |-> <<>>, ranks |-> {}]

Record == store.record
Members == Elements(store.members)

\* Where the members of the recorded round are.
RollCall ==
    LET Saying(report) == {i \in Members : store.reports[i] = report}
        missing == Saying("left") \cup ((Saying("") \cup Saying("present")) \ store.living)
    IN  [finished |-> Saying("finished"), withdrawn |-> Saying("withdrawn"), missing |-> missing,
         silent |-> Saying("") \ missing, available |-> Cardinality(store.living \ missing),
         waiting |-> store.living \ Members]

Interrupted(r) == [r EXCEPT !.phase = "interrupted", !.cause = "membership change", !.suspect = Nobody, !.streak = 0]
Suspected(r, i) == [r EXCEPT !.phase = "suspected", !.suspect = i, !.streak = IF r.suspect = i THEN @ ELSE 0]

-----------------------------------------------------------------------------
(* The rules.  JobVariants has a replacement for each, which violates a property. *)

Survivors(offers) == {o \in offers : o.round > 0 /\ o.round = Record.round}

\* The place of each node.  A node of the last round keeps its place, and the others fill the vacant ones.
OrderNodes(offers) ==
    LET kept == Survivors(offers)
        vacant == Slots \ {o.last_rank : o \in kept}
    IN  [i \in Names(offers) |-> IF i \in Names(kept) THEN (CHOOSE o \in kept : o.node = i).last_rank
                                 ELSE NthSlot(Below(i, Names(offers \ kept)), vacant)]

\* rank[j] is the group rank of node j.
AssignRanks(rank, i) ==
    LET before == {j \in DOMAIN rank : rank[j] < rank[i]}
        alike == {j \in DOMAIN rank : Role(j) = Role(i)}
    IN  [group_rank |-> rank[i], group_world_size |-> Cardinality(DOMAIN rank),
         first_rank |-> CountWorkers(before), world_size |-> CountWorkers(DOMAIN rank),
         first_role_rank |-> CountWorkers(before \cap alike), role_world_size |-> CountWorkers(alike)]

IsWorkerFailure(call) == call.missing \cup call.withdrawn \cup call.silent = {}
HasRestartLeft(r) == r.restarts < MaxRestarts
CanFormRound(call) == call.available >= Min
ShouldReplace(streak, call) == streak >= 2 /\ call.available > Max
IsDisturbed(call) == call.missing # {}
HasSucceeded(call) == call.finished = Members
IsOwnJob(i) == \E j \in Members : (j \in Others) = (i \in Others)
RunsOtherCommand(i) == Members # {} /\ \A j \in Members : (j \in Others) # (i \in Others)

ReservePlaces(r, call) ==
    LET expected == call.available - (IF r.replace_suspect THEN 1 ELSE 0)
        vacant == Max - (expected - Cardinality(call.waiting))
    IN  [r EXCEPT !.expected = expected, !.full = expected >= Max,
                  !.admitted = {i \in call.waiting : expected >= Max /\ Below(i, call.waiting) < vacant}]

StoreHostLeaves(r) == IF r.phase \in Ended THEN r ELSE [r EXCEPT !.phase = "failed", !.cause = "store host left"]

-----------------------------------------------------------------------------
(* What the coordinator decides. *)

Foreign(offers) == {o.node : o \in {p \in offers : p.round = 0 /\ RunsOtherCommand(p.node)}}

\* The nodes of a new round, in the order of their places and without gaps.
Places == OrderNodes(store.group)
GroupRanks ==
    LET place == Places
        Precedes(j, i) == place[j] < place[i] \/ (place[j] = place[i] /\ j < i)
    IN  [i \in DOMAIN place |-> Cardinality({j \in DOMAIN place : Precedes(j, i)})]
NewMembers == [k \in 1 .. Cardinality(DOMAIN GroupRanks) |-> CHOOSE i \in DOMAIN GroupRanks : GroupRanks[i] = k - 1]

PlanRound ==
    LET offers == store.group
        r == Record
        call == RollCall
        Planned(action, record, ordered) == [action |-> action, record |-> record, ordered |-> ordered]
        allBack == /\ \A o \in offers : o.workers_running /\ o.round = r.round
                   /\ Cardinality(offers) = Len(store.members)
        attended == r.phase \in Active /\ call.finished \cup call.withdrawn \cup call.missing # Members
    IN  IF r.phase \in Ended THEN Planned("exit", r, <<>>)
        ELSE IF r.phase \in Active /\ HasSucceeded(call) THEN Planned("exit", [r EXCEPT !.phase = "succeeded"], <<>>)
        ELSE IF r.phase = "regrouping" /\ allBack
             THEN Planned("resume", [r EXCEPT !.phase = "running", !.expected = 0, !.full = FALSE], store.members)
        ELSE IF r.phase = "regrouping" THEN Planned("retry", Interrupted(r), <<>>)
        ELSE IF attended \/ \E o \in offers : o.workers_running THEN Planned("retry", r, <<>>)
        ELSE IF Foreign(offers) # {} THEN Planned("refuse", r, <<>>)
        ELSE Planned("start", [NoRecord EXCEPT !.round = r.round + 1, !.phase = "running", !.restarts = r.restarts,
                                               !.suspect = r.suspect, !.streak = r.streak], NewMembers)

PlannedOrder == LET ordered == PlanRound.ordered IN [i \in Elements(ordered) |-> RankIn(ordered, i)]
PlannedRanks == LET rank == PlannedOrder IN [i \in DOMAIN rank |-> AssignRanks(rank, i)]

-----------------------------------------------------------------------------
(* What a member decides.  `late` says that its grace period, or its wait at the exit barrier, is over. *)

Do(kind) == [kind |-> kind]
Write(r) == [kind |-> "write", record |-> r]
Interrupt(call) == Write(ReservePlaces(Interrupted(Record), call))

Serves(i) == i \in Host \/ w[i].given.ranks.group_rank = 0
AdmitsNewcomers(i) ==
    Record.phase = "running" /\ i \in store.intact /\ store.joining # {} /\ Cardinality(store.intact) < Max

DueReport(x) ==
    IF x.workers = "succeeded" THEN "finished"
    ELSE IF x.leaving THEN "left"
    ELSE IF Record.phase = "suspected" THEN "present" ELSE ""

JudgeFailure(call, late) ==
    LET blamed == [Record EXCEPT !.cause = "worker failure", !.streak = @ + 1]
    IN  IF call.silent # {} /\ ~late THEN Do("wait")
        ELSE IF IsWorkerFailure(call) /\ ~HasRestartLeft(Record) THEN Write([blamed EXCEPT !.phase = "failed"])
        ELSE IF IsWorkerFailure(call)
             THEN Write(ReservePlaces([blamed EXCEPT !.phase = "interrupted", !.restarts = @ + 1,
                                                     !.replace_suspect = ShouldReplace(blamed.streak, call)], call))
        ELSE IF HasRestartLeft(Record) \/ call.withdrawn # {} \/ CanFormRound(call) THEN Interrupt(call)
        ELSE Write([Record EXCEPT !.phase = "failed", !.cause = "membership change",
                                  !.missing = {RankIn(store.members, j) : j \in call.missing \cup call.silent}])

JudgeRound(i, call, late) ==
    IF HasSucceeded(call) THEN Write([Record EXCEPT !.phase = "succeeded"])
    ELSE IF call.withdrawn # {} \/ AdmitsNewcomers(i) THEN Interrupt(call)
    ELSE IF Record.phase = "running" /\ ~w[i].leaving /\ (i \in call.missing \/ call.missing = {})
         THEN Write([Record EXCEPT !.phase = "regrouping", !.expected = Len(store.members), !.full = TRUE])
    ELSE IF IsDisturbed(call) THEN (IF CanFormRound(call) \/ late THEN Interrupt(call) ELSE Do("wait"))
    ELSE IF w[i].report = "finished" /\ late /\ ~Serves(i) THEN Do("depart")
    ELSE Do("wait")

Decision(i, late) ==
    LET x == w[i]
        r == Record
        action ==
            IF r.round # x.given.round \/ r.phase = "interrupted" THEN Do("restart")
            ELSE IF r.phase \in Ended THEN Do("exit")
            ELSE IF r.phase = "regrouping" THEN (IF x.leaving THEN Write(Interrupted(r)) ELSE Do("regroup"))
            ELSE IF x.workers = "failed" /\ r.phase # "suspected" /\ ~x.leaving THEN Write(Suspected(r, i))
            ELSE IF x.workers = "succeeded" /\ r.phase = "running" THEN Write([r EXCEPT !.phase = "finishing"])
            ELSE IF x.report = "" /\ DueReport(x) # "" THEN Do("report")
            ELSE IF x.report = "" /\ i \in store.intact /\ ~AdmitsNewcomers(i) THEN Do("wait")
            ELSE IF r.phase = "suspected" THEN JudgeFailure(RollCall, late)
            ELSE JudgeRound(i, RollCall, late)
        needed == Serves(i) /\ x.report = "finished"
    IN  IF x.leaving /\ (action.kind = "restart" \/ (action.kind = "wait" /\ ~needed)) THEN Do("depart") ELSE action

-----------------------------------------------------------------------------
(* The steps of a node. *)

Pay(budget) == left[budget] > 0 /\ left' = [left EXCEPT ![budget] = @ - 1]
Free == UNCHANGED left
Become(i, s, x) == store' = s /\ w' = [w EXCEPT ![i] = x] /\ UNCHANGED hist

Without(s, i) ==
    [s EXCEPT !.living = @ \ {i}, !.joining = {o \in @ : o.node # i}, !.intact = IF i \in @ THEN {} ELSE @]
Reported(s, i, round, report) ==
    IF round > 0 /\ round = Record.round /\ s.reports[i] = "" THEN [s EXCEPT !.reports[i] = report] ELSE s

Stop(i, s, pc) ==
    IF w[i].workers = "running"
    THEN Become(i, [s EXCEPT !.collapsed = @ \/ w[i].given.round = Record.round],
                [w[i] EXCEPT !.pc = pc, !.workers = "stopped"])
    ELSE Become(i, s, [w[i] EXCEPT !.pc = pc])

Offer(i) ==
    LET offer == [node |-> i, round |-> w[i].given.round, last_rank |-> w[i].given.ranks.group_rank,
                  workers_running |-> w[i].pc = "member"]
    IN  Become(i, [Without(store, i) EXCEPT !.living = @ \cup {i}, !.joining = @ \cup {offer}],
               [w[i] EXCEPT !.pc = "joining"])

Gone(s, i) == Without([s EXCEPT !.record = IF i \in Host THEN StoreHostLeaves(@) ELSE @], i)

Perform(i, action) ==
    LET gone == Gone(store, i)
    IN  CASE action.kind = "write" -> Become(i, [store EXCEPT !.record = action.record], w[i])
          [] action.kind = "report" ->
                Become(i, Reported(store, i, Record.round, DueReport(w[i])), [w[i] EXCEPT !.report = DueReport(w[i])])
          [] action.kind = "regroup" -> Offer(i)
          [] action.kind = "restart" -> Stop(i, store, "idle")
          [] action.kind = "depart" -> Stop(i, gone, "departed")
          [] action.kind = "exit" -> Stop(i, gone, "exited")
          [] OTHER -> FALSE

Join(i) == w[i].pc = "idle" /\ Record.phase \notin Ended /\ Offer(i) /\ Free

Exchanges(i) == w[i].pc = "joining" /\ i \notin Names(store.joining) /\ Record.phase \notin Ended
Delivered(i) == [store EXCEPT !.mail[i] = NoAssignment]

StartWorkers(i) ==
    /\ Exchanges(i) /\ store.mail[i].action = "start" /\ Free
    /\ Become(i, Delivered(i), [Fresh EXCEPT !.pc = "member", !.given = store.mail[i], !.workers = "running"])

Resume(i) ==
    /\ Exchanges(i) /\ store.mail[i].action = "resume" /\ Free
    /\ Become(i, Delivered(i), [w[i] EXCEPT !.pc = "member"])

Refused(i) == Exchanges(i) /\ store.mail[i].action = "refuse" /\ Free /\ Stop(i, Gone(Delivered(i), i), "exited")

\* An interrupted exchange starts no workers.  The node says so, and joins again.
Withdraw(i) ==
    /\ Exchanges(i) /\ Free
    /\ IF store.mail[i].action = "retry" THEN TRUE ELSE i \notin store.intact
    /\ LET round == IF store.mail[i].round > 0 THEN store.mail[i].round ELSE w[i].given.round
           s == [Delivered(i) EXCEPT !.withdrawn = @ \cup ({i} \cap Names(store.group))]
       IN  Stop(i, Reported(s, i, round, "withdrawn"), "idle")

LearnOfEnd(i) ==
    /\ w[i].pc \in {"idle", "joining"} /\ Record.phase \in Ended /\ Free
    /\ Stop(i, Without(store, i), IF Record.phase = "succeeded" /\ IsOwnJob(i) THEN "not needed" ELSE "exited")

Decide(i) == w[i].pc = "member" /\ Perform(i, Decision(i, FALSE)) /\ Free
TimeOut(i) == w[i].pc = "member" /\ Pay("timeouts") /\ Decision(i, FALSE).kind = "wait" /\ Perform(i, Decision(i, TRUE))

Works(i) == w[i].pc = "member" /\ w[i].workers = "running" /\ ~w[i].leaving /\ w[i].given.round = Record.round
Fail(i) == Become(i, [store EXCEPT !.collapsed = TRUE], [w[i] EXCEPT !.workers = "failed"])

WorkersSucceed(i) == Works(i) /\ Pay("finishes") /\ Become(i, store, [w[i] EXCEPT !.workers = "succeeded"])
WorkersFail(i) == Works(i) /\ ~store.collapsed /\ Pay("failures") /\ Fail(i)
WorkersFailWithPeer(i) == Works(i) /\ store.collapsed /\ Free /\ Fail(i)

Signal(i) == w[i].pc = "member" /\ ~w[i].leaving /\ Pay("signals") /\ Become(i, store, [w[i] EXCEPT !.leaving = TRUE])
Crash(i) == w[i].pc \in Alive /\ i \notin Host /\ Pay("crashes") /\ Stop(i, store, "crashed")

-----------------------------------------------------------------------------
(* The steps of the rendezvous and of the coordinator. *)

Expire(i) == i \in store.living /\ w[i].pc \notin Alive /\ Free /\ Become(i, Without(store, i), w[i])
ExpireEarly(i) == i \in store.living /\ w[i].pc \in Alive /\ Pay("expiries") /\ Become(i, Without(store, i), w[i])

HoldsBack(i) ==
    /\ i \notin Members \/ (Record.replace_suspect /\ Record.suspect = i)
    /\ Record.phase \in {"interrupted", "regrouping"} /\ Record.full /\ i \notin Record.admitted
    /\ Cardinality(store.living) >= Record.expected

Meet ==
    /\ store.group = {} /\ store.intact = {}
    /\ LET ready == {o \in store.joining : ~HoldsBack(o.node)}
       IN  \E group \in SUBSET ready :
              /\ Cardinality(group) >= Min
              /\ Cardinality(group) = IF Cardinality(ready) < Max THEN Cardinality(ready) ELSE Max
              /\ store' = [store EXCEPT !.joining = @ \ group, !.group = group, !.intact = Names(group)]
    /\ UNCHANGED <<w, left, hist>>

AbandonPlan ==
    /\ store.group # {} /\ store.intact = {}
    /\ store' = [store EXCEPT !.group = {}, !.withdrawn = {}]
    /\ UNCHANGED <<w, left, hist>>

Plan ==
    /\ store.group # {}
    /\ UNCHANGED w
    /\ LET plan == PlanRound
           Assignment(i) ==
               IF plan.action = "refuse" /\ i \notin Foreign(store.group) THEN [NoAssignment EXCEPT !.action = "retry"]
               ELSE IF Len(plan.ordered) = 0 THEN [NoAssignment EXCEPT !.action = plan.action]
               ELSE [action |-> plan.action, round |-> plan.record.round, restarts |-> plan.record.restarts,
                     master |-> plan.ordered[1], ranks |-> PlannedRanks[i]]
           told == Names(store.group) \ store.withdrawn
           s == [store EXCEPT !.record = plan.record, !.group = {}, !.withdrawn = {},
                              !.mail = [i \in Slots |-> IF i \in told THEN Assignment(i) ELSE store.mail[i]]]
       IN  IF plan.action # "start" THEN store' = s /\ UNCHANGED <<left, hist>>
           ELSE /\ Pay("rounds")
                /\ store' = [s EXCEPT !.members = plan.ordered, !.collapsed = FALSE,
                                      !.reports = [i \in Slots |-> IF i \in store.withdrawn THEN "withdrawn" ELSE ""]]
                /\ hist' = [record |-> Record, members |-> store.members,
                            ranks |-> {<<o.node, o.last_rank>> : o \in Survivors(store.group)}]

Next ==
    \/ Meet \/ Plan \/ AbandonPlan
    \/ \E i \in Slots :
          \/ Join(i) \/ StartWorkers(i) \/ Resume(i) \/ Refused(i) \/ Withdraw(i) \/ LearnOfEnd(i)
          \/ Decide(i) \/ TimeOut(i) \/ WorkersSucceed(i) \/ WorkersFail(i) \/ WorkersFailWithPeer(i)
          \/ Signal(i) \/ Crash(i) \/ Expire(i) \/ ExpireEarly(i)

Spec == Init /\ [][Next]_vars

-----------------------------------------------------------------------------
(* What must hold.  spec/job.py states each property in words. *)

Peers(i, j) == i # j /\ w[i].given.round > 0 /\ w[i].given.round = w[j].given.round
RanksFrom(i, first) == w[i].given.ranks[first] .. (w[i].given.ranks[first] + WorkerCount(i) - 1)
IsCalm == left.crashes = Crashes /\ left.expiries = Expiries /\ left.signals = Signals

WorkerRanksUnique ==
    \A i, j \in Slots : Peers(i, j) =>
        /\ RanksFrom(i, "first_rank") \cap RanksFrom(j, "first_rank") = {}
        /\ Role(i) = Role(j) => RanksFrom(i, "first_role_rank") \cap RanksFrom(j, "first_role_rank") = {}

WorkerRanksDense ==
    \A i \in Slots : Record.round > 0 /\ w[i].given.round = Record.round =>
        /\ w[i].given.ranks.world_size = CountWorkers(Members)
        /\ RanksFrom(i, "first_rank") \subseteq 0 .. (CountWorkers(Members) - 1)

RoundAgrees ==
    \A i, j \in Slots : Peers(i, j) =>
        /\ w[i].given.ranks.world_size = w[j].given.ranks.world_size
        /\ w[i].given.master = w[j].given.master
        /\ w[i].given.restarts = w[j].given.restarts

OnlyFailuresCost ==
    LET fatal == IF Record.phase = "failed" /\ Record.cause = "worker failure" THEN 1 ELSE 0
    IN  Record.restarts + fatal <= Failures - left.failures

RestartsBounded ==
    /\ Record.restarts <= MaxRestarts
    /\ IsCalm /\ Min = Max /\ Record.phase = "interrupted" /\ left.timeouts = Timeouts =>
          Record.restarts = Failures - left.failures

NoHopelessRestart ==
    Record.phase = "interrupted" /\ Record.expected < Min /\ Record.cause # "worker failure" =>
        \/ "withdrawn" \in Elements(store.reports)
        \/ store.collapsed /\ Record.restarts < MaxRestarts
        \/ left.timeouts < Timeouts

RanksStable ==
    /\ \A p, q \in hist.ranks : p[2] < q[2] => RankIn(store.members, p[1]) < RankIn(store.members, q[1])
    /\ Len(store.members) >= Len(hist.members) => \A p \in hist.ranks : RankIn(store.members, p[1]) = p[2]

MembersKeepPlaces ==
    IsCalm /\ Min = Max /\ left.timeouts = Timeouts =>
        \A i \in Elements(hist.members) \ Members : hist.record.replace_suspect /\ hist.record.suspect = i

FailingNodeYields ==
    LET hadStandby == hist.record.expected + (IF hist.record.replace_suspect THEN 1 ELSE 0) > Max
    IN  IsCalm /\ hist.record.streak >= 2 /\ hadStandby => hist.record.suspect \notin Members

FinishedMayLeave == IsCalm /\ Min = Max /\ left.failures = Failures => Record.phase \notin {"interrupted", "failed"}

HostStaysOrEnds == Record.phase \in Ended \/ \A i \in Host : w[i].pc \in Alive

SuccessIsComplete ==
    Record.phase = "succeeded" => \A i \in Members : w[i].workers = "succeeded" /\ w[i].given.round = Record.round

IdleExitIsEarned ==
    \A i \in Slots : w[i].pc = "not needed" =>
        Record.phase = "succeeded" /\ \E j \in Members : (j \in Others) = (i \in Others)

NoForeignNode ==
    \A i \in Members : Len(hist.members) > 0 /\ w[i].given.round = 0 =>
        \E j \in Elements(hist.members) : (j \in Others) = (i \in Others)

\* These must be violated: the situations that the properties are about can be reached.
NeverResumes == \A i \in Slots : store.mail[i].action # "resume"
NeverRecovers == ~(Record.phase = "succeeded" /\ Len(hist.members) > 0)
=============================================================================
