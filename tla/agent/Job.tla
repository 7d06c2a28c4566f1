-------------------------------- MODULE Job --------------------------------
(***************************************************************************)
(* A whole job: from the rendezvous to the workers' ranks, restarts and    *)
(* exit codes.  It is the same on every protocol, because it relies only   *)
(* on what Meeting promises: the nodes of one rendezvous agree on who is   *)
(* in.  A node is one torchrun agent, and its workers are the training     *)
(* processes.                                                              *)
(*                                                                         *)
(* All nodes share one record, which changes only by compare-and-set.  It  *)
(* says which round is the current one, and how that round stands.         *)
(*                                                                         *)
(* Between rounds.  Each node joins the rendezvous with an offer.  One of  *)
(* them, the coordinator, reads the record, makes a plan from the offers,  *)
(* writes the plan's record, and publishes an assignment for each node.    *)
(* A node starts workers only on an assignment.  If the rendezvous breaks  *)
(* first, the node withdraws and joins again.                              *)
(*                                                                         *)
(* In a round.  Each member looks at its workers, the record and the       *)
(* rendezvous, and takes the action that Decision returns.  When workers   *)
(* fail, a roll call tells a worker failure, which uses up a restart, from *)
(* a lost node, which is free.  If only the rendezvous has broken, the     *)
(* members regroup: they join again while their workers keep running.      *)
(*                                                                         *)
(* One round at a time.  A new round starts only when a member of the last *)
(* one is known to have stopped its workers.  If the coordinator knows of  *)
(* none, it writes a doubt into the record, and the other nodes wait.      *)
(*                                                                         *)
(* Hints and proof.  A refused connection can come at any time, also from  *)
(* a healthy member, so it may end a round but proves nothing.  Workers    *)
(* outlive their agent until its guard process or the kernel kills them.   *)
(* The guard can die, too, and an agent that acts then starts a new one.   *)
(*                                                                         *)
(* Time is not modelled, so every timeout may fire at any moment.  The     *)
(* exceptions are LearnOfStop and ReleasePort, which stand for the end of  *)
(* the workers' lifetime.  Whoever has to stop workers by then does it in  *)
(* time.  If nobody is left to do that, the lifetime ends while they run.  *)
(*                                                                         *)
(* A lost store.  The store can come back empty, and the next job can take *)
(* the same id and address.  A node that was held up then has only its     *)
(* memory to tell the stores apart.  That memory, the list of ports and    *)
(* the closing of the run are followed only if one of these faults is set. *)
(*                                                                         *)
(* Left out are explicit node ranks, mixed rounds, a run that a program    *)
(* closes, a node that starts after the job's end, and one that finds its  *)
(* run on etcd closed before it has seen a job running.  After a loss of   *)
(* the store, so are the restart count, a standby's wait for the round     *)
(* that it has seen, and the end of a port's lifetime.  The module has no  *)
(* timers, heartbeats, caches or repeated requests.  Nor does it say which *)
(* host keeps being killed, what has caused a failure, or how a node       *)
(* starts and stops its workers.                                           *)
(*                                                                         *)
(* model/agent/job has the same state graph as this module.                      *)
(***************************************************************************)
EXTENDS Integers, Sequences, FiniteSets

CONSTANTS
    N,              \* the number of nodes
    Min, Max,       \* --nnodes
    Unit,           \* node_unit: the size of a round is a multiple of it
    MaxRestarts,    \* --max-restarts
    PortCount,      \* how many ports the workers' store may use
    Host,           \* the set of nodes that host the store: one, or none with etcd
    Others,         \* the set of nodes that run another command than the rest

    \* The other constants are budgets, which keep the state space finite.  Each says how often something may happen.
    Rounds,         \* a round starts
    Finishes,       \* the workers of a node succeed
    Failures,       \* the workers of a node fail first, by themselves or by a timeout
    Hangs,          \* the workers of a node hang
    Crashes,        \* an agent dies with its workers
    Blocks,         \* an agent stops acting, and its workers go on
    Signals,        \* an agent is told to leave
    Expiries,       \* the heartbeat of a living agent expires
    Outages,        \* a node is cut off for so long that it stops its workers
    Timeouts,       \* a node stops waiting for others
    LostReplies,    \* a coordinator does not learn that its write has succeeded
    Stalls,         \* a coordinator is so slow that the next rendezvous can overtake it
    BadAddresses,   \* a node cannot reach the workers' store
    Probes          \* a member asks another one for a sign of life

\* These budgets have a default.  A cfg file sets them as it sets a constant.
AgentKills == 0     \* the process of an agent dies, and its workers go on
GuardKills == 0     \* the process of a guard dies
Refusals == 0       \* a connection to a member is refused, whether or not that member is dead
Marks == 0          \* the end of a member is recorded at any time, and not to settle a doubt
Saves == 0          \* the workers of a node begin to write a checkpoint
Announcements == 0  \* a leaving node gets its signal into the record
FatalExits == 0     \* a worker exits with a code that forbids a restart
StoreLosses == 0    \* the store comes back empty; its host, if it has one, has died and is started again
NextJobs == 0       \* after the host has exited, the host of another job opens a store at the same address

\* The set of nodes that start only after the job has ended, as when a user launches the same line again.
Late == {}

\* JobProof assumes that this is FALSE.
MayLoseStore == StoreLosses > 0 \/ NextJobs > 0

\* TRUE adds what JobEnds assumes: all workers end at some time, and a last call waits for every agent that acts.
RunsToEnd == FALSE

\* JobProof assumes that an agent is never blocked while its guard is dead.  TRUE lets that happen.
UnguardedBlocks == FALSE

VARIABLES
    store,      \* the job's keys, the rendezvous, and the state of the workers' process group
    w,          \* w[i] is the state of node i
    left,       \* what remains of each budget
    hist        \* the round before the recorded one; only properties read it

\* All variables of the specification.
vars == <<store, w, left, hist>>

\* Nodes are numbered from 0, and ports from 1.
Slots == 0 .. (N - 1)
Nobody == -1
Ports == 1 .. PortCount

\* How many workers each node has, and their role.  TLC checks these values, and JobProof holds for any.
WorkerCounts == [i \in Int |-> 1 + (i % 2)]
Roles == [i \in Int |-> IF i < 2 THEN "trainer" ELSE "server"]
WorkerCount(i) == WorkerCounts[i]
Role(i) == Roles[i]

\* The states of an agent that acts, the phases of a round whose workers may run, and those of a job that is over.
Alive == {"queuing", "joining", "running"}
Active == {"running", "finishing", "suspected", "regrouping"}
Ended == {"succeeded", "failed"}

\* The phases of the agent's machine (model/agent/job/machine/phases.py), and the values of pc that each stands for.
\* The machine's other phases only read, wait or stop workers on behalf of one of these.  Mixed is not specified.
StatesOf(phase) ==
    CASE phase \in {"Arriving", "Queuing", "Doubting", "Withdrawing", "Returning"} -> {"queuing"}
      [] phase \in {"Joining", "Entering", "Benched", "Starting", "Regrouping"} -> {"joining"}
      [] phase \in {"Running", "Announcing", "Departing", "Concluding"} -> {"running"}
      [] phase \in {"Failing", "Reporting", "Leaving", "Hosting", "AwaitingReaders", "ClosingStore", "Exited"} ->
            {"hosting", "departed", "exited", "not needed", "crashed"}
      [] OTHER -> {}

\* The set of the elements of a sequence, and the position of one of them, counted from 0.
Elements(s) == {s[k] : k \in DOMAIN s}
RankIn(s, i) == (CHOOSE k \in DOMAIN s : s[k] = i) - 1

\* The nodes that have made these offers.
Names(offers) == {o.node : o \in offers}

\* How many numbers in S are below i, and the slot in S that has n others below it.
Below(i, S) == Cardinality({j \in S : j < i})
NthSlot(n, S) == Cardinality({v \in Slots : Below(v + 1, S) <= n})

\* How many workers these nodes have together.
CountWorkers(S) == Cardinality(UNION {{i} \X (1 .. WorkerCount(i)) : i \in S})

-----------------------------------------------------------------------------
(* The types. *)

\* The job's record, on which all nodes agree.
RecordType ==
    [round : Nat,                       \* the current round, from 1
     phase : Active \cup Ended \cup {"not started", "interrupted"},
     restarts : Nat,                    \* how many failures have used up --max-restarts
     cause : {"", "worker failure", "membership change", "store host left", "address unreachable"},
     suspect : Slots \cup {Nobody},     \* whose workers failed first; after the roll call, who caused that
     last_suspect : Slots \cup {Nobody},    \* during a roll call, the suspect of the round before
     streak : Nat,                      \* in how many rounds in a row the roll call has pointed to the same node
     replace_suspect : BOOLEAN,         \* the suspect is to give its place to a standby
     missing : SUBSET Slots,            \* the ranks whose loss has ended the round, or the job
     probed : Slots \cup {Nobody},      \* the rank that is asked for a sign of life
     expected : Nat,                    \* how many nodes are on their way into the next rendezvous
     full : BOOLEAN,                    \* they are enough to fill it, so a standby needs to be admitted
     admitted : SUBSET Slots,
     announced : BOOLEAN,               \* a leaving node asks all members to pass its signal on to their workers
     is_fatal : BOOLEAN,                \* the job has failed by an exit code that forbids a restart
     doubt : BOOLEAN]                   \* no member of this round can be found

\* An offer names the last round in which the node had workers, its rank there, and whether those workers still run.
OfferType == [node : Slots, round : Nat, last_rank : Slots, workers_running : BOOLEAN]

\* What a plan tells one node.
AssignmentType ==
    [action : {"", "start", "resume", "bench", "retry", "refuse", "exit"},
     round : Nat, restarts : Nat,
     master : Slots, port : Nat,        \* MASTER_ADDR and MASTER_PORT
     members : SUBSET Slots,
     ranks : [group_rank : Nat, group_world_size : Nat, first_rank : Nat, world_size : Nat,
              first_role_rank : Nat, role_world_size : Nat]]

\* The plan that is due after one rendezvous.
CoordinatorType ==
    [offers : SUBSET OfferType,         \* empty if no plan is due
     withdrawn : SUBSET Slots,          \* the nodes that have given up waiting for the plan
     has_read : BOOLEAN,
     record : RecordType,               \* the record as the coordinator has read it, and of that round's members:
     finished : SUBSET Slots,           \* those whose workers had succeeded,
     absent : SUBSET Slots,             \* those that had left or had no heartbeat,
     stopped : SUBSET Slots]            \* and those whose workers were known to have stopped

\* What a member can report, and how its workers can have failed: by themselves, with a peer, waiting for one,
\* or with an exit code that forbids a restart.
Reports == {"", "present", "finished", "left", "withdrawn"}
FailureKinds == {"", "own", "peer", "waited", "fatal"}

\* A round on any of the stores.  Elsewhere a round is named by its position in store.rounds, which stands for its id.
RoundType ==
    [job : Nat,                         \* the first round of its job
     number : Nat,                      \* the number that the nodes see, which a new store can repeat
     incarnation : Nat,                 \* the store that has recorded it, counted from 1
     copies : SUBSET (Nat \X Nat),      \* <<a, b>>: a node came from round a, and knew of the port of round b
     freed : Nat,                       \* the round before it, if all its members were known to have stopped
     port : Nat,                        \* its port, once rank 0 has chosen one,
     listed : SUBSET Nat]               \* and the rounds whose ports were listed then

\* What a node remembers when its store may have been replaced.
MemoryType ==
    [home : Nat,                        \* the last store in which it has joined, or else the first that it has seen
     has_joined : BOOLEAN,
     job : Nat,                         \* the last job that it has seen running
     launch : Nat,                      \* the last launch that it has joined or seen running; only properties read it
     outcome : Ended \cup {""},         \* how it has heard that the job has ended,
     source : {"", "run", "record", "plan"},    \* and from where, if it had no place
     closes : BOOLEAN]                  \* it has yet to close the run with that outcome

\* Every variable has its type.
TypeOK ==
    /\ store \in
          [record : RecordType,
           members : Seq(Slots),                \* the members of the recorded round, by rank
           reports : [Slots -> Reports],        \* the first thing that each member has reported in that round
           failures : [Slots -> FailureKinds],  \* how its workers had failed when it answered the roll call
           confirmed : SUBSET Slots,            \* the members whose end somebody has recorded
           port : Nat,                          \* the port of the recorded round
           busy_ports : SUBSET Ports,           \* the ports that a worker may still use
           living : SUBSET Slots,               \* the nodes whose heartbeat has not expired
           joining : SUBSET OfferType,          \* the offers of the nodes that wait for a rendezvous
           intact : SUBSET Slots,               \* the nodes of the last rendezvous, until one of them is gone
           coordinator : CoordinatorType,
           stalled : CoordinatorType,           \* a slow coordinator of another rendezvous
           mail : [Slots -> AssignmentType],
           unpublished : SUBSET Slots,          \* the nodes that cannot see their mail yet
           collapsed : BOOLEAN,                 \* a worker of the recorded round has died, so collectives fail
           culprit : Slots \cup {Nobody},       \* whose workers have failed by themselves, or hang; no node reads it
           hangs : BOOLEAN,
           saving : SUBSET Slots,               \* the members that say that their workers write a checkpoint
           save_overdue : BOOLEAN,              \* newcomers have waited for that as long as they have to
           closed : Ended \cup {""},            \* the outcome with which the run was closed
           listed : SUBSET Nat,                 \* the rounds whose ports this store lists as in use
           copies : SUBSET (Slots \X Nat),      \* each node's copy of that list, which it sends with its offers
           rounds : Seq(RoundType),
           launch : Nat,                        \* how many jobs the user has started; no node reads it
           lost : Seq([launch : Nat, succeeded : SUBSET BOOLEAN])]      \* the earlier stores, as in Summary
    /\ w \in [Slots ->
          [pc : Alive \cup {"blocked", "killed", "shut out", "hosting", "departed", "exited", "not needed", "crashed"},
           given : AssignmentType,              \* the assignment with which it has last begun a round
           memory : MemoryType,
           workers : {"stopped", "running", "succeeded", "failed"},
           failure : FailureKinds,
           report : Reports,
           leaving : BOOLEAN,                   \* its agent has been told to exit
           guarded : BOOLEAN]]                  \* its guard has not been killed, or has been replaced
    /\ \A budget \in DOMAIN left : left[budget] \in Nat
    /\ hist \in [record : RecordType, members : Seq(Slots), ranks : SUBSET (Slots \X Slots)]

\* The values that stand for "none yet".
NoRecord == [round |-> 0, phase |-> "not started", restarts |-> 0, cause |-> "", suspect |-> Nobody,
             last_suspect |-> Nobody, streak |-> 0, replace_suspect |-> FALSE, missing |-> {}, probed |-> Nobody,
             expected |-> 0, full |-> FALSE, admitted |-> {}, announced |-> FALSE, is_fatal |-> FALSE, doubt |-> FALSE]
NoRanks == [group_rank |-> 0, group_world_size |-> 0, first_rank |-> 0, world_size |-> 0,
            first_role_rank |-> 0, role_world_size |-> 0]
NoAssignment == [action |-> "", round |-> 0, restarts |-> 0, master |-> 0, port |-> 0, members |-> {}, ranks |-> NoRanks]
NoCoordinator == [offers |-> {}, withdrawn |-> {}, has_read |-> FALSE, record |-> NoRecord,
                  finished |-> {}, absent |-> {}, stopped |-> {}]
NoMemory == [home |-> 0, has_joined |-> FALSE, job |-> 0, launch |-> 0, outcome |-> "", source |-> "", closes |-> FALSE]
Fresh == [pc |-> "queuing", given |-> NoAssignment, workers |-> "stopped", failure |-> "", report |-> "", leaving |-> FALSE,
          guarded |-> TRUE, memory |-> NoMemory]

\* The store is empty, and no node has joined.
EmptyStore ==
    [record |-> NoRecord, members |-> <<>>, reports |-> [i \in Slots |-> ""],
     failures |-> [i \in Slots |-> ""], confirmed |-> {}, port |-> 0, busy_ports |-> {},
     living |-> {}, joining |-> {}, intact |-> {}, coordinator |-> NoCoordinator, stalled |-> NoCoordinator,
     mail |-> [i \in Slots |-> NoAssignment], unpublished |-> {},
     collapsed |-> FALSE, culprit |-> Nobody, hangs |-> FALSE, saving |-> {}, save_overdue |-> FALSE,
     closed |-> "", listed |-> {}, copies |-> {}, rounds |-> <<>>, launch |-> 1, lost |-> <<>>]
Budgets ==
    [rounds |-> Rounds, finishes |-> Finishes, failures |-> Failures, hangs |-> Hangs, crashes |-> Crashes,
     blocks |-> Blocks, signals |-> Signals, expiries |-> Expiries, outages |-> Outages,
     timeouts |-> Timeouts, lost_replies |-> LostReplies, stalls |-> Stalls,
     bad_addresses |-> BadAddresses, probes |-> Probes, agent_kills |-> AgentKills,
     guard_kills |-> GuardKills, refusals |-> Refusals, marks |-> Marks, saves |-> Saves,
     announcements |-> Announcements, fatal_exits |-> FatalExits, store_losses |-> StoreLosses,
     next_jobs |-> NextJobs]
NoHistory == [record |-> NoRecord, members |-> <<>>, ranks |-> {}]
Init == store = EmptyStore /\ w = [i \in Slots |-> Fresh] /\ left = Budgets /\ hist = NoHistory

\* The record, and the set of its round's members.
Record == store.record
Members == Elements(store.members)

\* The present store, and the job and the number of a round.  Round 0 stands for none.
Incarnation == Len(store.lost) + 1
JobOf(round) == IF round = 0 THEN 0 ELSE store.rounds[round].job
NumberOf(round) == IF round = 0 THEN 0 ELSE store.rounds[round].number

\* The round with the highest number that one of these nodes knows.  Of several, it is that of the lowest node.
LatestKnown(offers) ==
    LET highest == {o \in offers : \A p \in offers : NumberOf(p.round) <= NumberOf(o.round)}
    IN  (CHOOSE o \in highest : \A p \in highest : o.node <= p.node).round

\* Where the members of the recorded round are.  `available` counts the nodes that could form the next round.
RollCall ==
    LET Saying(report) == {i \in Members : store.reports[i] = report}
        missing == Saying("left") \cup ((Saying("") \cup Saying("present")) \ store.living)
    IN  [members |-> store.members, finished |-> Saying("finished"), withdrawn |-> Saying("withdrawn"),
         missing |-> missing, silent |-> Saying("") \ missing, available |-> Cardinality(store.living \ missing),
         waiting |-> store.living \ Members]

\* The record after a change of membership, which costs no restart and blames nobody.
Interrupted(r) == [r EXCEPT !.phase = "interrupted", !.cause = "membership change", !.suspect = Nobody,
                            !.last_suspect = Nobody, !.streak = 0]

\* The record that starts a roll call, because the workers of node i are the first to have failed.
Suspected(r, i) == [r EXCEPT !.phase = "suspected", !.suspect = i, !.last_suspect = r.suspect]

\* The record that ends the job without a roll call, because a worker of node i has exited with a fatal code.
FailedFatally(r, i) ==
    [r EXCEPT !.phase = "failed", !.cause = "worker failure", !.suspect = i, !.replace_suspect = FALSE, !.is_fatal = TRUE]

-----------------------------------------------------------------------------
(* The rules.  JobVariants has a replacement for most of them, which violates a property. *)

\* The offers of the nodes that had ranks in the latest round that any of these nodes knows.
\* The recorded round is later than any round of a lost store.
Survivors(offers) ==
    IF MayLoseStore /\ (Record.round = 0 \/ \A o \in offers : o.round # Record.round)
    THEN {o \in offers : o.round > 0 /\ o.round = LatestKnown(offers)}
    ELSE {o \in offers : o.round > 0 /\ \A p \in offers : p.round <= o.round}

\* The place of each node in a new round.  A survivor keeps its place, and the others fill the vacant ones.
OrderNodes(offers) ==
    LET kept == Survivors(offers)
        vacant == Slots \ {o.last_rank : o \in kept}
    IN  [i \in Names(offers) |-> IF i \in Names(kept) THEN (CHOOSE o \in kept : o.node = i).last_rank
                                 ELSE NthSlot(Below(i, Names(offers \ kept)), vacant)]

\* The ranks of node i, where rank[j] is the group rank of node j.  Its workers follow those of all lower nodes.
AssignRanks(rank, i) ==
    LET before == {j \in DOMAIN rank : rank[j] < rank[i]}
        alike == {j \in DOMAIN rank : Role(j) = Role(i)}
    IN  [group_rank |-> rank[i], group_world_size |-> Cardinality(DOMAIN rank),
         first_rank |-> CountWorkers(before), world_size |-> CountWorkers(DOMAIN rank),
         first_role_rank |-> CountWorkers(before \cap alike), role_world_size |-> CountWorkers(alike)]

\* A round has as many of the available nodes as it can, in whole units.
RoundSize(available) == Unit * Cardinality({n \in 1 .. Max : n * Unit <= available /\ n * Unit <= Max})

\* A new round starts only when a member of the last one is known to have stopped its workers.
MayFollow(stopped) == stopped # {}

\* Only proof makes the workers of a member count as stopped.  A refused connection is a hint.
ProvesStop(sign) == sign # "refused"

\* An agent that finds its guard dead starts a new one, with the same deadline.
ReplacesGuard == TRUE

\* The kernel kills the workers when the process of their agent ends, so that they do not depend on the guard.
KillsOrphans == TRUE

\* The port of a round is free at once only when all its members are known to have stopped their workers.
FreesPort(stopped) == Members \subseteq stopped

\* A coordinator lists the ports again that only the nodes from a lost store know of.
RelistsLostPorts == TRUE

\* A node that has joined closes the run only in the TCPStore in which it has done so.  It closes an emptied etcd, too.
MayClose(i) == Host = {} \/ i \in Host \/ ~w[i].memory.has_joined \/ w[i].memory.home = Incarnation

\* In a store that is not its own, a node believes only the recorded success of the job that it has seen running.
HasMissedJob(i, phase, job) == w[i].memory.home # Incarnation /\ ~(phase = "succeeded" /\ job = w[i].memory.job)

\* A success that etcd does not record is that of a mixed job only if a round's store has PyTorch's exit barrier.
IsMixedSuccess(hasExitBarrier) == hasExitBarrier

\* An agent that has stopped acting is left behind like a lost one.
KeepsHeartbeat(pc) == pc \in Alive

\* Failed workers cost a restart only if every node of the round was still there after the failure.
IsWorkerFailure(call) == call.missing \cup call.withdrawn \cup call.silent = {}

\* The node that has caused a failure, and whether that is certain.  It is the one whose workers failed by themselves.
\* If workers have only waited in vain, it is the only node whose workers never ended.
FindCulprit(first) ==
    LET Failed(kind) == {i \in Members : store.failures[i] = kind}
        allAnswered == \A i \in Members : store.reports[i] = "present"
    IN  IF Failed("own") # {} THEN [node |-> CHOOSE i \in Failed("own") : TRUE, certain |-> TRUE]
        ELSE IF Failed("waited") # {} /\ allAnswered /\ Cardinality(Failed("")) = 1
             THEN [node |-> CHOOSE i \in Failed("") : TRUE, certain |-> TRUE]
        ELSE [node |-> first, certain |-> FALSE]

\* The whole job has one restart count.
HasRestartLeft(r) == r.restarts < MaxRestarts

\* Healthy workers are stopped for a missing node only if enough nodes remain to go on without it.
CanFormRound(call) == call.available >= Min

\* A node that causes a failure in two rounds in a row gives its place to a standby, if there is one.
ShouldReplace(streak, call) == streak >= 2 /\ call.available > RoundSize(call.available)

\* A round misses only the nodes that have not finished.
IsDisturbed(call) == call.missing # {}

\* A job has succeeded when every node of one round has finished.
HasSucceeded(call) == call.finished = Elements(call.members)

\* Healthy workers restart for newcomers only if these complete a unit.
WouldGrow(call) == Unit = 1 \/ RoundSize(call.available) > Len(call.members)

\* A round in which nothing has failed does not end for newcomers while a worker writes a checkpoint.
SparesSaves == TRUE

\* Newcomers wait for a checkpoint only for a limited time, because some workers never stop writing.
LimitsSaveWait == TRUE

\* A member answers a doubt with its next decision.  Between two writes, a newcomer could always doubt again.
DecidesInDoubt == TRUE

\* A leaving node has its signal sent to all workers only if its own still run, so that the round is lost.
AnnouncesSignal(workers) == workers = "running"

\* An exit code that the user has named as fatal ends the job, whatever restarts are left.
HeedsFatalExit == TRUE

\* Once failed workers have ended the job, a member dismisses its guard, and takes its action "exit" only when its own
\* workers have ended, are blocked or must obey a signal, or the store has ended.  Liveness assumes one of these.
LetsWorkersFinish(r) == r.phase = "failed" /\ r.cause \in {"worker failure", "membership change"}

\* A node exits with 0 without work only if its own command has run since it started.
\* A running job takes in no other command.
IsOwnJob(i) == i \notin Late /\ \E j \in Members : (j \in Others) = (i \in Others)
RunsOtherCommand(i) == Members # {} /\ \A j \in Members : (j \in Others) # (i \in Others)

\* A standby never takes the place of a member that is still there.
ReservePlaces(r, call) ==
    LET expected == call.available - (IF r.replace_suspect THEN 1 ELSE 0)
        vacant == Max - (expected - Cardinality(call.waiting))
    IN  [r EXCEPT !.expected = expected, !.full = expected >= Max,
                  !.admitted = {i \in call.waiting : expected >= Max /\ Below(i, call.waiting) < vacant}]

\* All members join again while their workers run.  If a unit has several nodes, spare nodes join them on the bench.
Regrouping(r, call) ==
    LET waiting == IF Unit > 1 THEN call.waiting ELSE {}
        expected == Len(call.members) + Cardinality(waiting)
        full == expected >= Max \/ Unit = 1
    IN  [r EXCEPT !.phase = "regrouping", !.expected = expected, !.full = full,
                  !.admitted = {i \in waiting : full /\ Below(i, waiting) < Max - Len(call.members)}]

\* The job has gone on without a restart left, only because enough nodes seemed to remain.
CountsOnNextRound(r) ==
    r.phase = "interrupted" /\ r.expected >= Min /\ r.cause = "membership change" /\ r.restarts >= MaxRestarts

\* A node that cannot reach rank 0 leaves.  If the job cannot even start without it, the job fails at once.
AfterUnreachableAddress(r, others) ==
    IF r.phase \in Active /\ r.round = 1 /\ others < Min
    THEN [r EXCEPT !.phase = "failed", !.cause = "address unreachable"] ELSE r

\* A host that has left the job keeps the store while the others can run the job.
StoreHostStays == Record.phase \notin Ended /\ Cardinality(store.living) >= Min

\* The host ends the job for all before it takes the store away.
StoreHostLeaves(r) ==
    IF r.phase \in Ended \cup {"not started"} THEN r ELSE [r EXCEPT !.phase = "failed", !.cause = "store host left"]

-----------------------------------------------------------------------------
(* What the coordinator decides.  It acts on what it has read, which may be out of date. *)

\* The coordinator whose turn it is.
Coordinator == store.coordinator

\* The nodes that have had no round in this job, and run another command.
IsNewcomer(o) == IF MayLoseStore THEN JobOf(o.round) # JobOf(Record.round) ELSE o.round = 0
Foreign(offers) == {o.node : o \in {p \in offers : IsNewcomer(p) /\ RunsOtherCommand(p.node)}}

\* The id of the round after record r.  No id is used twice, not even by another store.
NextRound(r) == IF MayLoseStore THEN Len(store.rounds) + 1 ELSE r.round + 1

\* The offers that get a place in a new round: first survivors, then members of earlier rounds, then new nodes.
\* A node that is to be replaced comes last.
Chosen ==
    LET offers == Coordinator.offers
        r == Coordinator.record
        Precedence(o) ==
            (IF r.replace_suspect /\ r.suspect = o.node THEN 3 * N ELSE 0)
            + (IF o \in Survivors(offers) THEN o.last_rank ELSE IF o.round > 0 THEN N + o.node ELSE 2 * N + o.node)
    IN  {o \in offers : Cardinality({p \in offers : Precedence(p) < Precedence(o)}) < RoundSize(Cardinality(offers))}

\* Their group ranks follow their places, without gaps.  NewMembers lists them by rank.
\* The places are an argument, because TLC's coverage copies a LET definition for each use, and would run out of memory.
RanksByPlace(place) ==
    LET Precedes(j, i) == place[j] < place[i] \/ (place[j] = place[i] /\ j < i)
    IN  [i \in DOMAIN place |-> Cardinality({j \in DOMAIN place : Precedes(j, i)})]
Places == OrderNodes(Chosen)
GroupRanks == RanksByPlace(Places)
NewMembers == [k \in 1 .. Cardinality(DOMAIN GroupRanks) |-> CHOOSE i \in DOMAIN GroupRanks : GroupRanks[i] = k - 1]

\* The plan: what the nodes are to do, the record that says so, and the nodes that get ranks.
PlanRound ==
    LET c == Coordinator
        r == c.record
        Planned(action, record, ordered) == [action |-> action, record |-> record, ordered |-> ordered]
        back == {o \in c.offers : o.workers_running /\ o.round = r.round}
        canResume == Cardinality(back) = Len(store.members) /\ RoundSize(Cardinality(c.offers)) = Len(store.members)
        \* While a member is still at work, it is for that member to end the round.
        attended == r.phase \in Active /\ c.absent \cup c.stopped # Members
    IN  IF r.phase \in Ended THEN Planned("exit", r, <<>>)
        ELSE IF r.phase \in Active /\ HasSucceeded([members |-> store.members, finished |-> c.finished])
             THEN Planned("exit", [r EXCEPT !.phase = "succeeded"], <<>>)
        ELSE IF r.phase = "regrouping" /\ canResume
             THEN Planned("resume", [r EXCEPT !.phase = "running", !.expected = 0, !.full = FALSE, !.admitted = {}],
                          store.members)
        ELSE IF r.phase = "regrouping" THEN Planned("retry", Interrupted(r), <<>>)
        ELSE IF attended \/ \E o \in c.offers : o.workers_running THEN Planned("retry", r, <<>>)
        ELSE IF r.round > 0 /\ ~MayFollow(c.stopped) THEN Planned("retry", [r EXCEPT !.doubt = TRUE], <<>>)
        ELSE IF Foreign(c.offers) # {} THEN Planned("refuse", r, <<>>)
        ELSE Planned("start", [NoRecord EXCEPT !.round = NextRound(r), !.phase = "running", !.restarts = r.restarts,
                                               !.suspect = r.suspect, !.streak = r.streak], NewMembers)

\* The plan that is written, if some nodes of the new round have returned on hosts that keep being lost.  That uses up
\* a restart.  If none is left, they are refused, or the job fails.  Only JobTrace has such nodes.
CompletePlan(returning, host) ==
    LET plan == PlanRound
        r == Coordinator.record
    IN  IF plan.action # "start" \/ returning = <<>> THEN plan
        ELSE IF HasRestartLeft(plan.record) THEN [plan EXCEPT !.record.restarts = @ + 1]
        ELSE IF Len(plan.ordered) - Len(returning) >= Min THEN [action |-> "refuse", record |-> r, ordered |-> returning]
        ELSE [action |-> "exit", record |-> [r EXCEPT !.phase = "failed", !.cause = "repeated loss", !.suspect = host],
              ordered |-> <<>>]

\* The group rank of each node of the plan, and all its ranks.
PlannedOrder == LET ordered == PlanRound.ordered IN [i \in Elements(ordered) |-> RankIn(ordered, i)]
PlannedRanks == LET rank == PlannedOrder IN [i \in DOMAIN rank |-> AssignRanks(rank, i)]

-----------------------------------------------------------------------------
(***************************************************************************)
(* What a member decides.  `me` is what it knows about itself, and `seen`  *)
(* is what it has found out.  Self and Observation show their fields.      *)
(***************************************************************************)

\* An action, and the action that replaces the record.
Do(kind) == [kind |-> kind]
Write(r) == [kind |-> "write", record |-> r]

\* End the round for a change of membership, and keep the members' places.
Interrupt(seen) ==
    LET missing == {RankIn(seen.call.members, j) : j \in seen.call.missing}
    IN  Write(ReservePlaces([Interrupted(seen.record) EXCEPT !.missing = missing], seen.call))

\* What the member has to report, or "" if nothing.
DueReport(me, r) ==
    IF me.workers = "succeeded" THEN "finished"
    ELSE IF me.leaving THEN "left"
    ELSE IF r.phase = "suspected" THEN "present" ELSE ""

\* What a failure of workers costs, once every member is accounted for.
JudgeFailure(seen) ==
    LET r == seen.record
        call == seen.call
        blamed == [r EXCEPT !.cause = "worker failure", !.suspect = seen.culprit.node, !.last_suspect = Nobody,
                            !.streak = IF seen.culprit.node = r.last_suspect THEN @ + 1 ELSE 1]
        replace == seen.culprit.certain /\ ShouldReplace(blamed.streak, call)
    IN  IF call.silent # {} /\ ~seen.grace_over THEN Do("wait")
        ELSE IF IsWorkerFailure(call) /\ ~HasRestartLeft(r) THEN Write([blamed EXCEPT !.phase = "failed"])
        ELSE IF IsWorkerFailure(call)
             THEN Write(ReservePlaces([blamed EXCEPT !.phase = "interrupted", !.restarts = @ + 1,
                                                     !.replace_suspect = replace], call))
        ELSE IF HasRestartLeft(r) \/ call.withdrawn # {} \/ CanFormRound(call) THEN Interrupt(seen)
        ELSE Write([r EXCEPT !.phase = "failed", !.cause = "membership change",
                             !.missing = {RankIn(call.members, j) : j \in call.missing \cup call.silent}])

\* Newcomers are the only reason to end the round, and they have to wait for a checkpoint.
CanRestartWait(seen) == seen.newcomers /\ seen.record.phase = "running" /\ seen.call.missing \cup seen.call.withdrawn = {}
WaitsForSave(seen) == seen.saving /\ SparesSaves /\ ~(seen.save_overdue /\ LimitsSaveWait)

\* Whether a round in which no worker has failed is complete, goes on, or must be given up.
JudgeRound(me, seen) ==
    LET r == seen.record
        call == seen.call
    IN  IF HasSucceeded(call) THEN Write([r EXCEPT !.phase = "succeeded"])
        ELSE IF CanRestartWait(seen) /\ WaitsForSave(seen) THEN Do("wait")
        ELSE IF call.withdrawn # {} \/ (seen.newcomers /\ r.phase = "running" /\ WouldGrow(call)) THEN Interrupt(seen)
        ELSE IF r.phase = "running" /\ ~me.leaving /\ (me.node \in call.missing \/ call.missing = {})
             THEN Write(Regrouping(r, call))
        ELSE IF IsDisturbed(call) THEN (IF CanFormRound(call) \/ seen.grace_over THEN Interrupt(seen) ELSE Do("wait"))
        ELSE IF me.report = "finished" /\ seen.barrier_over /\ ~me.serves THEN Do("depart")
        ELSE Do("wait")

\* The next action of a member.  Each write in a round that goes on clears a doubt, and a member that has nothing else
\* to do writes only that.  One that is leaving departs as soon as nobody needs it.
Decision(me, found) ==
    LET r == [found.record EXCEPT !.doubt = FALSE]
        seen == [found EXCEPT !.record = r]
        action ==
            IF r.round # me.round THEN Do("restart")
            ELSE IF r.phase \in Ended THEN Do("exit")
            ELSE IF me.fatal_exit /\ HeedsFatalExit THEN Write(FailedFatally(found.record, me.node))
            ELSE IF r.phase = "interrupted" THEN Do("restart")
            ELSE IF found.record.doubt /\ ~DecidesInDoubt THEN Write(r)
            ELSE IF r.probed = me.rank THEN Write([r EXCEPT !.probed = Nobody])
            ELSE IF r.phase = "regrouping" THEN (IF me.leaving THEN Write(Interrupted(r)) ELSE Do("regroup"))
            ELSE IF me.workers = "failed" /\ r.phase # "suspected" /\ ~me.leaving THEN Write(Suspected(r, me.node))
            ELSE IF me.workers = "succeeded" /\ r.phase = "running" THEN Write([r EXCEPT !.phase = "finishing"])
            ELSE IF me.report = "" /\ DueReport(me, r) # "" THEN Do("report")
            ELSE IF me.report = "" /\ ~seen.broken /\ ~(seen.newcomers /\ r.phase = "running") THEN Do("wait")
            ELSE IF seen.settling /\ seen.call.missing # {} /\ me.node \notin seen.call.missing THEN Do("wait")
            ELSE IF r.phase = "suspected" THEN JudgeFailure(seen)
            ELSE JudgeRound(me, seen)
        needed == me.serves /\ me.report = "finished"
    IN  IF found.record.doubt /\ action.kind = "wait" THEN Write(r)
        ELSE IF me.leaving /\ (action.kind = "restart" \/ (action.kind = "wait" /\ ~needed)) THEN Do("depart")
        ELSE action

\* What member i knows about itself.  It `serves` if it hosts the store or the workers' store.
Self(i) ==
    [node |-> i, round |-> w[i].given.round, rank |-> w[i].given.ranks.group_rank,
     serves |-> i \in Host \/ w[i].given.ranks.group_rank = 0,
     workers |-> w[i].workers, report |-> w[i].report, leaving |-> w[i].leaving, fatal_exit |-> w[i].failure = "fatal"]

\* What member i finds out.  If it is `late`, its grace period and its wait at the exit barrier are over.  A live node
\* is `settling` for a moment after an outage.  That only delays it, which any node may be here.
Observation(i, late) ==
    [record |-> Record, broken |-> i \notin store.intact,
     newcomers |-> i \in store.intact /\ store.joining # {} /\ Cardinality(store.intact) < Max,
     grace_over |-> late, barrier_over |-> late, settling |-> FALSE,
     saving |-> store.saving # {}, save_overdue |-> store.save_overdue,
     call |-> RollCall, culprit |-> FindCulprit(Record.suspect)]

-----------------------------------------------------------------------------
(* The effects that several steps share. *)

\* A step draws on one budget, or on none.
Pay(budget) == left[budget] > 0 /\ left' = [left EXCEPT ![budget] = @ - 1]
Free == UNCHANGED left

\* The store becomes s, and node i becomes x.
Become(i, s, x) == store' = s /\ w' = [w EXCEPT ![i] = x] /\ UNCHANGED hist

\* The store s once node i is out of the rendezvous.  That breaks the rendezvous of which it was a part.
Without(s, i) ==
    [s EXCEPT !.living = @ \ {i}, !.joining = {o \in @ : o.node # i}, !.intact = IF i \in @ THEN {} ELSE @]

\* The store s after a report of node i.  Only the first report in the recorded round counts.
Reported(s, i, round, report) ==
    IF round > 0 /\ round = Record.round /\ s.reports[i] = "" THEN [s EXCEPT !.reports[i] = report] ELSE s

\* The store once node i has taken its mail, or no longer looks for it.
Delivered(i) == [store EXCEPT !.mail[i] = NoAssignment, !.unpublished = @ \ {i}]

\* Node i stops its workers if they run, and becomes x, or goes to state pc.
StopAs(i, s, x) ==
    IF w[i].workers = "running"
    THEN Become(i, [s EXCEPT !.collapsed = @ \/ w[i].given.round = Record.round], [x EXCEPT !.workers = "stopped"])
    ELSE Become(i, s, x)
Stop(i, s, pc) == StopAs(i, s, [w[i] EXCEPT !.pc = pc])

\* Node i with the memory m, which matters only if the store may be lost.
Remembering(i, m) == IF MayLoseStore THEN [w[i] EXCEPT !.memory = m] ELSE w[i]

\* The memory of node i once it has seen this round running, and once it has joined the present store.
Following(i, round) == [w[i].memory EXCEPT !.job = JobOf(round), !.launch = IF round = 0 THEN @ ELSE store.launch]
Registered(i) ==
    [(IF w[i].pc = "queuing" THEN Following(i, Record.round) ELSE w[i].memory)
        EXCEPT !.home = Incarnation, !.has_joined = TRUE, !.launch = store.launch]

\* Node i once it has begun the round of its assignment.
Begun(i) == [Remembering(i, Following(i, store.mail[i].round)) EXCEPT !.given = store.mail[i]]

\* Node i leaves the job with an error of its own.  If it hosts the store, it keeps that for the others.
LeaveWithError(i, s) == Stop(i, Without(s, i), IF i \in Host THEN "hosting" ELSE "exited")

\* The store once node i has given up its exchange, so that no coordinator counts on it any more.
GivenUp(i) ==
    [Delivered(i) EXCEPT !.coordinator.withdrawn = @ \cup ({i} \cap Names(Coordinator.offers)),
                         !.stalled.withdrawn = @ \cup ({i} \cap Names(store.stalled.offers))]

\* Node i joins the rendezvous with an offer.
Offer(i, s) ==
    LET offer == [node |-> i, round |-> w[i].given.round, last_rank |-> w[i].given.ranks.group_rank,
                  workers_running |-> w[i].pc = "running" \/ w[i].workers = "running"]
    IN  Become(i, [Without(s, i) EXCEPT !.living = @ \cup {i}, !.joining = @ \cup {offer}],
               [Remembering(i, Registered(i)) EXCEPT !.pc = "joining"])

\* Member i carries out what it has decided.  Waiting is no step.
Perform(i, action) ==
    LET gone == Without([store EXCEPT !.record = IF i \in Host THEN StoreHostLeaves(@) ELSE @], i)
        report == DueReport(Self(i), Record)
        withEvidence == IF report = "present" THEN [store EXCEPT !.failures[i] = w[i].failure] ELSE store
    IN  CASE action.kind = "write" -> Become(i, [store EXCEPT !.record = action.record], w[i])
          [] action.kind = "report" ->
                Become(i, Reported(withEvidence, i, Record.round, report), [w[i] EXCEPT !.report = report])
          [] action.kind = "regroup" -> Offer(i, Delivered(i))
          [] action.kind = "restart" ->
                IF Self(i).fatal_exit /\ HeedsFatalExit THEN LeaveWithError(i, store) ELSE Stop(i, store, "queuing")
          [] action.kind = "depart" -> Stop(i, gone, "departed")
          [] action.kind = "exit" ->
                StopAs(i, gone, [Remembering(i, [w[i].memory EXCEPT !.outcome = Record.phase, !.closes = TRUE])
                                    EXCEPT !.pc = "exited"])
          [] OTHER -> FALSE

-----------------------------------------------------------------------------
(* The steps of a node between rounds. *)

\* A node joins.  While the last round is in doubt, it stays out, so that the members can come back.
Join(i) ==
    /\ w[i].pc = "queuing" /\ i \notin Late /\ Record.phase \notin Ended /\ ~Record.doubt
    /\ Offer(i, Delivered(i)) /\ Free

\* Node i has been through a rendezvous and waits for its assignment, and it has received one with this action.
Exchanges(i) == w[i].pc = "joining" /\ i \notin Names(store.joining) /\ Record.phase \notin Ended
IsTold(i, action) == Exchanges(i) /\ i \notin store.unpublished /\ store.mail[i].action = action

\* With its address, node i gets a copy of the list of ports.
WithCopy(i) ==
    [Delivered(i) EXCEPT !.copies = {c \in @ : c[1] # i} \cup ({i} \X store.rounds[store.mail[i].round].listed)]

\* A node starts its workers with the ranks of its assignment.
StartWorkers(i) ==
    /\ IsTold(i, "start") /\ Free /\ (MayLoseStore => store.mail[i].port > 0)
    /\ Become(i, IF MayLoseStore THEN WithCopy(i) ELSE Delivered(i),
              [Fresh EXCEPT !.pc = "running", !.given = store.mail[i], !.workers = "running", !.guarded = w[i].guarded,
                            !.memory = Begun(i).memory])

\* A node that has never had workers cannot reach rank 0, and takes that for a wrong configuration.
AddressUnreachable(i) ==
    /\ IsTold(i, "start") /\ w[i].given.round = 0 /\ Pay("bad_addresses")
    /\ LeaveWithError(i, [Delivered(i) EXCEPT !.record = AfterUnreachableAddress(@, Cardinality(store.living \ {i}))])

\* A member that has regrouped goes on with its workers.
Resume(i) == IsTold(i, "resume") /\ Free /\ Become(i, Delivered(i), [w[i] EXCEPT !.pc = "running"])

\* A node with another command is turned away.
Refused(i) == IsTold(i, "refuse") /\ Free /\ LeaveWithError(i, Delivered(i))

\* A node that is told to try again, or whose rendezvous has broken, stops any workers, says so, and will join again.
\* This is also how a node leaves the bench.  One whose workers still run does not stay there.
\* A member that gives up a regrouping ends its round, because that cannot resume without it.
Withdraw(i) ==
    /\ Exchanges(i) /\ Free
    /\ IF IsTold(i, "retry") \/ (IsTold(i, "bench") /\ w[i].workers = "running") THEN TRUE ELSE i \notin store.intact
    /\ LET round == IF store.mail[i].round > 0 THEN store.mail[i].round ELSE w[i].given.round
           wasRegrouping == w[i].workers = "running" /\ Record.phase = "regrouping" /\ Record.round = w[i].given.round
           s == [GivenUp(i) EXCEPT !.record = IF wasRegrouping THEN Interrupted(@) ELSE @]
           x == IF MayLoseStore /\ IsTold(i, "start") THEN Begun(i) ELSE w[i]
       IN  StopAs(i, Reported(s, i, round, "withdrawn"), [x EXCEPT !.pc = "queuing"])

\* A member that regroups may keep its workers instead, and join once more, unless its round is over.
RegroupAgain(i) ==
    /\ Exchanges(i) /\ i \notin store.intact /\ Free
    /\ w[i].workers = "running" /\ Record.phase \in {"regrouping", "running"} /\ Record.round = w[i].given.round
    /\ Offer(i, GivenUp(i))

\* The job has counted on nodes that turn out to be lost, too.  With no restart left, a member does not wait for others.
GiveUpWaiting(i) ==
    /\ w[i].pc = "joining" /\ i \in Names(store.joining) /\ w[i].given.round = Record.round
    /\ CountsOnNextRound(Record) /\ Cardinality(store.living) < Min
    /\ Pay("timeouts") /\ LeaveWithError(i, store)

\* A node without a place learns that the job is over.  "not needed" is an exit with 0.
LearnOfEnd(i) ==
    /\ ~MayLoseStore /\ w[i].pc \in {"queuing", "joining"} /\ Record.phase \in Ended /\ Free
    /\ Stop(i, Without(store, i), IF Record.phase = "succeeded" /\ IsOwnJob(i) THEN "not needed" ELSE "exited")

\* A host that has left the job takes the store away.
StopHosting(i) ==
    /\ w[i].pc = "hosting" /\ ~StoreHostStays /\ Free
    /\ Become(i, [store EXCEPT !.record = StoreHostLeaves(@)], [w[i] EXCEPT !.pc = "exited"])

-----------------------------------------------------------------------------
(***************************************************************************)
(* The lost store and the next job.  They can come between any two         *)
(* requests.  So LearnOfEnd becomes HearOfEnd and ReadOutcome, closing the *)
(* run is a step of its own, and so is the choice of the port.             *)
(***************************************************************************)

\* The launch of this store, and the commands that have succeeded in it.  TRUE stands for the command of Others.
Summary == [launch |-> store.launch, succeeded |-> IF Record.phase = "succeeded" THEN {(j \in Others) : j \in Members} ELSE {}]

\* An empty store of this launch takes the address.  Its host is a new agent, and the last host's workers are dead.
ReplaceStore(launch) ==
    /\ store' = [EmptyStore EXCEPT !.rounds = store.rounds, !.copies = {c \in store.copies : c[1] \notin Host},
                                   !.launch = launch, !.lost = Append(store.lost, Summary)]
    /\ w' = [i \in Slots |-> IF i \in Host THEN [Fresh EXCEPT !.memory.home = Incarnation + 1, !.memory.launch = launch]
                             ELSE w[i]]
    /\ UNCHANGED hist

\* The two faults.
HasExited(i) == w[i].pc \in {"departed", "exited", "not needed"}
LoseStore ==
    /\ MayLoseStore /\ (\A i \in Host : Record.phase \notin Ended /\ ~HasExited(i))
    /\ Pay("store_losses") /\ ReplaceStore(store.launch)
StartNextJob ==
    /\ MayLoseStore /\ Host # {} /\ (\A i \in Host : HasExited(i))
    /\ Pay("next_jobs") /\ ReplaceStore(store.launch + 1)

\* The memory m of a node that has seen the present store.
HavingSeenStore(m) == [m EXCEPT !.home = IF @ = 0 THEN Incarnation ELSE @]

\* A node reads the record before it joins, and takes the job that runs there for its own.
FollowJob(i) ==
    /\ MayLoseStore /\ w[i].pc = "queuing" /\ i \notin Late /\ Free
    /\ Record.phase \notin Ended /\ w[i].memory.job # JobOf(Record.round)
    /\ Become(i, store, Remembering(i, HavingSeenStore(Following(i, Record.round))))

\* A node without a place hears of an end: from the closed run, from the record of the job that it has seen running,
\* or from a plan.  In the last two cases it closes the run, unless it has never joined and so may have any store.
HearOfEnd(i) ==
    /\ MayLoseStore /\ w[i].pc \in {"queuing", "joining"} /\ Free
    /\ \E source \in {"run", "record", "plan"} :
          LET m == HavingSeenStore(w[i].memory)
              outcome == IF source = "run" THEN store.closed ELSE Record.phase
              closes == source # "run" /\ (Host = {} \/ i \in Host \/ m.has_joined)
          IN  /\ outcome \in Ended
              /\ source = "record" => m.job = JobOf(Record.round)
              /\ source = "plan" => i \in store.intact
              /\ StopAs(i, Without(store, i), [w[i] EXCEPT !.pc = "shut out", !.memory =
                                                  [m EXCEPT !.outcome = outcome, !.source = source, !.closes = closes]])

\* A node closes the run.  The first outcome stays.
CloseRun(i) ==
    /\ MayLoseStore /\ w[i].memory.closes /\ Free
    /\ Become(i, [store EXCEPT !.closed = IF @ = "" /\ MayClose(i) THEN w[i].memory.outcome ELSE @],
              [w[i] EXCEPT !.memory.closes = FALSE])

\* It reads the record unless it has that already, and then the roster, without which it believes no recorded success.
\* A closed run without a recorded end may be a mixed one.  No round of this module has an exit barrier.
IsNotNeeded(i) ==
    LET m == w[i].memory
        phase == IF m.source = "record" THEN m.outcome ELSE Record.phase
        job == IF m.source = "record" THEN m.job ELSE JobOf(Record.round)
        hasRoster == Record.phase \in Ended /\ job = JobOf(Record.round)
    IN  /\ m.outcome # "failed"
        /\ IF Host = {} THEN phase \in Ended \/ IsMixedSuccess(FALSE) ELSE ~HasMissedJob(i, phase, job)
        /\ IF phase \in Ended THEN phase = "succeeded" /\ hasRoster /\ IsOwnJob(i)
           ELSE m.source = "run" /\ m.outcome = "succeeded" /\ w[i].workers # "failed" /\ i \notin Late
ReadOutcome(i) ==
    /\ MayLoseStore /\ w[i].pc = "shut out" /\ ~w[i].memory.closes /\ Free
    /\ Stop(i, store, IF IsNotNeeded(i) THEN "not needed" ELSE "exited")

\* The rounds of whose ports the nodes of this round knew when it was planned.
KnownPorts(round) == {c[2] : c \in store.rounds[round].copies}

\* Rank 0 takes the first port that is not listed, and lists it.  Of an empty list, the offers may have copies.
ChoosePort(i) ==
    /\ MayLoseStore /\ IsTold(i, "start") /\ store.mail[i].master = i /\ store.mail[i].port = 0 /\ Free
    /\ LET round == store.mail[i].round
           inUse == (IF store.listed = {} THEN KnownPorts(round) ELSE store.listed) \ {store.rounds[round].freed}
           free == Ports \ {store.rounds[r].port : r \in inUse}
       IN  \E port \in free :
              /\ \A other \in free : port <= other
              /\ Become(i, [store EXCEPT
                    !.listed = inUse \cup {round},
                    !.rounds[round] = [@ EXCEPT !.port = port, !.listed = inUse \cup {round}],
                    !.mail = [j \in Slots |-> IF store.mail[j].round = round THEN [store.mail[j] EXCEPT !.port = port]
                                              ELSE store.mail[j]]], w[i])

\* The copies that come with the coordinator's offers, each with the last round of its node.
OfferedCopies == UNION {{<<o.round, c[2]>> : c \in {d \in store.copies : d[1] = o.node}} : o \in Coordinator.offers}

\* A round is of a lost store unless the roster's history has its id.  That history is of one job in one store.
IsOfLostStore(round) ==
    round > 0 /\ (JobOf(round) # JobOf(Record.round) \/ store.rounds[round].incarnation # Incarnation)

\* The store s once the coordinator has listed the ports of such rounds.
Relisted(s) ==
    IF MayLoseStore /\ RelistsLostPorts
    THEN [s EXCEPT !.listed = @ \cup {c[2] : c \in {d \in OfferedCopies : IsOfLostStore(d[1])}}] ELSE s

\* The round that the coordinator starts.  It continues the round with the highest number, which a node may remember.
NewRound ==
    LET known == LatestKnown(Coordinator.offers)
        last == IF NumberOf(known) > NumberOf(Record.round) THEN known ELSE Record.round
    IN  [job |-> IF last = 0 THEN NextRound(Record) ELSE JobOf(last), number |-> NumberOf(last) + 1,
         incarnation |-> Incarnation, copies |-> OfferedCopies,
         freed |-> IF FreesPort(Coordinator.stopped) THEN Record.round ELSE 0, port |-> 0, listed |-> {}]

-----------------------------------------------------------------------------
(* The steps of a member and of its workers. *)

\* A member that is leaving first stops its workers, and reports nothing meanwhile.  So the others keep theirs.
IsStopping(i) == w[i].leaving /\ w[i].workers = "running"
StopWorkers(i) == w[i].pc = "running" /\ IsStopping(i) /\ Free /\ Stop(i, store, "running")
Acts(i) == w[i].pc = "running" /\ ~IsStopping(i)

\* Before that, it announces its signal.  It does not wait long for the store, so this step may not happen.
AnnounceSignal(i) ==
    /\ w[i].pc = "running" /\ w[i].leaving /\ AnnouncesSignal(w[i].workers) /\ Pay("announcements")
    /\ w[i].given.round = Record.round /\ Len(store.members) > 1
    /\ Record.phase \in {"running", "finishing"} /\ ~Record.announced
    /\ Become(i, [store EXCEPT !.record.announced = TRUE], w[i])

\* A member acts on what it sees.  Its look and its write are one step, because the write is a compare-and-set.
Decide(i) ==
    /\ Acts(i) /\ Free
    /\ \E seen \in {Observation(i, FALSE)} : \E action \in {Decision(Self(i), seen)} : Perform(i, action)

\* A member has waited long enough for a missing node, or at the exit barrier.
TimeOut(i) ==
    /\ Acts(i) /\ Pay("timeouts") /\ Decision(Self(i), Observation(i, FALSE)).kind = "wait"
    /\ Perform(i, Decision(Self(i), Observation(i, TRUE)))

\* A member has been cut off from the store for outage_timeout.  It stops its workers, and will join again.
OutlastOutage(i) ==
    /\ Acts(i) /\ w[i].workers = "running" /\ i \notin store.living /\ Pay("outages")
    /\ Stop(i, Reported(store, i, w[i].given.round, "withdrawn"), "queuing")

\* A member asks the next one for a sign of life.  Evicting a node that does not answer is an expiry.
Probe(i) ==
    /\ Acts(i) /\ w[i].given.round = Record.round /\ Record.phase \in Active /\ Record.probed = Nobody /\ Pay("probes")
    /\ LET next == w[i].given.ranks.group_rank + 1
       IN  Become(i, [store EXCEPT !.record.probed = IF next < Len(store.members) THEN next ELSE 0], w[i])

\* The workers of node i run in the recorded round, and do not hang.
Works(i) ==
    /\ w[i].pc = "running" /\ w[i].workers = "running" /\ ~w[i].leaving /\ w[i].given.round = Record.round
    /\ ~(store.hangs /\ store.culprit = i)

\* The workers of node i fail in this way, which breaks the collectives of all others.
Fail(i, s, kind) == Become(i, [s EXCEPT !.collapsed = TRUE], [w[i] EXCEPT !.workers = "failed", !.failure = kind])
IsWell == ~store.collapsed /\ ~store.hangs

\* Workers succeed, fail by themselves, or hang.
WorkersSucceed(i) == Works(i) /\ Pay("finishes") /\ Become(i, store, [w[i] EXCEPT !.workers = "succeeded"])
WorkersFail(i) == Works(i) /\ IsWell /\ Pay("failures") /\ Fail(i, [store EXCEPT !.culprit = i], "own")
WorkersHang(i) == Works(i) /\ IsWell /\ Pay("hangs") /\ Become(i, [store EXCEPT !.culprit = i, !.hangs = TRUE], w[i])

\* Healthy workers fail because a peer hangs, or because a peer has died.
WorkersTimeOut(i) == Works(i) /\ store.hangs /\ ~store.collapsed /\ Pay("failures") /\ Fail(i, store, "waited")
WorkersFailWithPeer(i) == Works(i) /\ store.collapsed /\ Free /\ Fail(i, store, "peer")

\* A worker exits with a fatal code.  In a round that is over, this stands for an exit while the workers are stopped.
WorkersExitFatally(i) == Works(i) /\ Pay("fatal_exits") /\ Fail(i, store, "fatal")

\* Workers exit on the signal that their agent has passed on.  They have not finished, whatever their exit code.
WorkersObeySignal(i) == Works(i) /\ Record.announced /\ Record.phase \in Active /\ Free /\ Fail(i, store, "peer")

\* A member says that its workers write a checkpoint, or no longer do.  A live member says so up to one poll late.
BeginSave(i) ==
    /\ Works(i) /\ i \notin store.saving /\ Record.phase = "running" /\ Pay("saves")
    /\ Become(i, [store EXCEPT !.saving = @ \cup {i}], w[i])
EndSave(i) == Works(i) /\ i \in store.saving /\ Free /\ Become(i, [store EXCEPT !.saving = @ \ {i}], w[i])

\* An agent is told to leave, or dies with its workers.
Signal(i) == w[i].pc = "running" /\ ~w[i].leaving /\ Pay("signals") /\ Become(i, store, [w[i] EXCEPT !.leaving = TRUE])
Crash(i) == w[i].pc \in Alive /\ i \notin Host /\ Pay("crashes") /\ Stop(i, store, "crashed")

-----------------------------------------------------------------------------
(* The steps of the guard and of the kernel, and the faults that make them necessary. *)

\* An agent stops acting while its workers go on.  If it replaces a dead guard at all, it has done so before.
Block(i) ==
    /\ w[i].pc = "running" /\ i \notin Host /\ Pay("blocks")
    /\ IF w[i].guarded THEN TRUE ELSE UnguardedBlocks \/ ~ReplacesGuard
    /\ Become(i, store, [w[i] EXCEPT !.pc = "blocked"])

\* Only the agent dies.  It is "killed" while its liveness port is still held, and "crashed" after that.
KillAgent(i) ==
    /\ w[i].pc \in Alive \cup {"blocked"} /\ i \notin Host /\ Pay("agent_kills")
    /\ Become(i, store, [w[i] EXCEPT !.pc = "killed"])

\* The guard dies, also after its agent and before it has killed the workers.
KillGuard(i) ==
    /\ w[i].guarded /\ Pay("guard_kills")
    /\ w[i].pc \in Alive \cup {"killed"} \cup (IF UnguardedBlocks THEN {"blocked"} ELSE {})
    /\ Become(i, store, [w[i] EXCEPT !.guarded = FALSE])

\* An agent that acts starts a new guard.
ReplaceGuard(i) ==
    w[i].pc \in Alive /\ ~w[i].guarded /\ ReplacesGuard /\ Free /\ Become(i, store, [w[i] EXCEPT !.guarded = TRUE])

\* The guard kills the workers of an agent that is dead, or that no longer renews their lifetime.
GuardKillsWorkers(i) ==
    /\ w[i].guarded /\ Free
    /\ IF w[i].pc = "killed" THEN Stop(i, store, "crashed")
       ELSE w[i].pc = "blocked" /\ w[i].workers = "running" /\ Stop(i, store, "blocked")

\* Both are dead.  The kernel closes the agent's files, which frees its liveness port and kills its workers.
KernelCleansUp(i) ==
    /\ w[i].pc = "killed" /\ ~w[i].guarded /\ Free
    /\ IF KillsOrphans THEN Stop(i, store, "crashed") ELSE Become(i, store, [w[i] EXCEPT !.pc = "crashed"])

-----------------------------------------------------------------------------
(* The steps of the rendezvous, of the coordinators, and of passing time. *)

\* A step that changes only the store.
StoreBecomes(s) == store' = s /\ UNCHANGED <<w, hist>>

\* The heartbeat of a node expires, because the node is gone, or although it is not.
HasHeartbeat(i) == w[i].pc \in Alive \cup {"blocked"} /\ KeepsHeartbeat(w[i].pc)
Expire(i) == i \in store.living /\ ~HasHeartbeat(i) /\ Free /\ StoreBecomes(Without(store, i))
ExpireEarly(i) == i \in store.living /\ HasHeartbeat(i) /\ Pay("expiries") /\ StoreBecomes(Without(store, i))

\* Newcomers have waited for a checkpoint as long as they have to.
ReachSaveLimit ==
    /\ store.saving # {} /\ store.joining # {} /\ Record.phase = "running" /\ ~store.save_overdue /\ Free
    /\ StoreBecomes([store EXCEPT !.save_overdue = TRUE])

\* A node without a place lets the next round form without it, as long as the nodes with places are there.
HoldsBack(i) ==
    LET placed == {j \in Members \cup Record.admitted : ~(Record.replace_suspect /\ Record.suspect = j)}
    IN  /\ i \notin placed /\ Record.phase \in {"interrupted", "regrouping"} /\ Record.full
        /\ Cardinality(placed \cap store.living) >= Max

\* A rendezvous completes, with as many of the waiting nodes as fit.
Meet ==
    /\ Coordinator.offers = {} /\ store.intact = {} /\ Free
    /\ LET ready == {o \in store.joining : ~HoldsBack(o.node)}
       IN  \E group \in SUBSET ready :
              /\ Cardinality(group) >= Min
              /\ Cardinality(group) = IF Cardinality(ready) < Max THEN Cardinality(ready) ELSE Max
              /\ RunsToEnd /\ Cardinality(group) < Max => \A i \in Slots : w[i].pc \in Alive => i \in Names(group)
              /\ StoreBecomes([store EXCEPT !.joining = @ \ group, !.intact = Names(group),
                                            !.coordinator = [NoCoordinator EXCEPT !.offers = group]])

\* The members whose workers will never run in the recorded round again, by their reports and by these offers.
StoppedMembers(offers) ==
    {i \in Slots \cap Members :
                     \/ store.reports[i] \in {"finished", "left", "withdrawn"}
                     \/ i \in store.confirmed
                     \/ \E o \in offers : o.node = i /\ o.round = Record.round /\ ~o.workers_running}

\* The coordinator reads the record, and calls the roll.
ReadRecord ==
    /\ Coordinator.offers # {} /\ ~Coordinator.has_read /\ Names(Coordinator.offers) \subseteq store.living /\ Free
    /\ StoreBecomes([store EXCEPT !.coordinator =
          [@ EXCEPT !.has_read = TRUE, !.record = Record, !.finished = RollCall.finished, !.absent = RollCall.missing,
                    !.stopped = StoppedMembers(Coordinator.offers)]])

\* The record has changed, so the coordinator's compare-and-set fails, and it will read again.
Conflict ==
    /\ Coordinator.has_read /\ Coordinator.record # Record /\ Free
    /\ StoreBecomes([store EXCEPT !.coordinator =
          [NoCoordinator EXCEPT !.offers = Coordinator.offers, !.withdrawn = Coordinator.withdrawn]])

\* The store after the coordinator's write.  Every node that still waits has mail, which it cannot see yet.
Written(port) ==
    LET plan == PlanRound
        told == Names(Coordinator.offers) \ Coordinator.withdrawn
        Assignment(i) ==
            IF i \in Elements(plan.ordered)
            THEN [action |-> plan.action, round |-> plan.record.round, restarts |-> plan.record.restarts,
                  master |-> plan.ordered[1], port |-> port, members |-> Elements(plan.ordered),
                  ranks |-> PlannedRanks[i]]
            ELSE [NoAssignment EXCEPT !.action =
                     IF plan.action \in {"start", "resume"} THEN "bench"
                     ELSE IF plan.action = "refuse" /\ i \notin Foreign(Coordinator.offers) THEN "retry"
                     ELSE plan.action]
    IN  [Relisted(store) EXCEPT !.record = plan.record, !.coordinator = NoCoordinator, !.unpublished = @ \cup told,
                                !.mail = [i \in Slots |-> IF i \in told THEN Assignment(i) ELSE store.mail[i]]]

\* The store after the write that starts a round on this port.
Started(port) ==
    [Written(port) EXCEPT
        !.members = PlanRound.ordered, !.port = port,
        !.reports = [i \in Slots |-> IF i \in Coordinator.withdrawn THEN "withdrawn" ELSE ""],
        !.failures = [i \in Slots |-> ""], !.confirmed = {},
        !.collapsed = FALSE, !.culprit = Nobody, !.hangs = FALSE, !.saving = {}, !.save_overdue = FALSE]

\* The coordinator's compare-and-set succeeds.  A new round takes the first port that no worker may still use.
Plan ==
    /\ Coordinator.has_read /\ Coordinator.record = Record
    /\ UNCHANGED w
    /\ IF PlanRound.action # "start" THEN store' = Written(store.port) /\ UNCHANGED <<left, hist>>
       ELSE IF MayLoseStore
            THEN Pay("rounds") /\ store' = [Started(0) EXCEPT !.rounds = Append(@, NewRound)] /\ UNCHANGED hist
       ELSE LET busy == IF FreesPort(Coordinator.stopped) THEN store.busy_ports \ {store.port} ELSE store.busy_ports
            IN  \E port \in Ports \ busy :
                   /\ \A other \in Ports \ busy : port <= other
                   /\ Pay("rounds")
                   /\ store' = [Started(port) EXCEPT !.busy_ports = busy \cup {port}]
                   /\ hist' = [record |-> Record, members |-> store.members,
                               ranks |-> {<<o.node, o.last_rank>> :
                                             o \in {p \in Chosen : p.round > 0 /\ p.round = Record.round}}]

\* The coordinator publishes the assignments.
Publish == store.unpublished # {} /\ Free /\ StoreBecomes([store EXCEPT !.unpublished = {}])

\* The coordinator never learns that its write has succeeded.  It publishes nothing, and leaves the rendezvous.
LoseReply ==
    /\ store.unpublished # {} /\ Pay("lost_replies")
    /\ StoreBecomes([store EXCEPT !.unpublished = {}, !.intact = {},
          !.mail = [i \in Slots |-> IF i \in store.unpublished THEN [store.mail[i] EXCEPT !.action = "retry"]
                                    ELSE store.mail[i]]])

\* The coordinator of a broken rendezvous gives up.
AbandonPlan ==
    Coordinator.offers # {} /\ store.intact = {} /\ Free /\ StoreBecomes([store EXCEPT !.coordinator = NoCoordinator])

\* Or it has not noticed, and makes way for the next one.  From then on, the two take turns in any order.
Stall ==
    /\ Coordinator.offers # {} /\ store.intact = {} /\ store.stalled.offers = {} /\ Pay("stalls")
    /\ StoreBecomes([store EXCEPT !.coordinator = NoCoordinator, !.stalled = Coordinator])
Wake ==
    /\ store.stalled.offers # {} /\ Free
    /\ StoreBecomes([store EXCEPT !.coordinator = store.stalled, !.stalled = Coordinator])

\* Node i runs workers with its last assignment, or may still start them with the one in its mail.
Runs(i) == w[i].workers = "running"
MayStart(i) == w[i].pc = "joining" /\ store.mail[i].action = "start"
TakesPart(i, round) == (Runs(i) /\ w[i].given.round = round) \/ (MayStart(i) /\ store.mail[i].round = round)
UsesPort(i, port) == (Runs(i) /\ w[i].given.port = port) \/ (MayStart(i) /\ store.mail[i].port = port)

\* Somebody is left to stop the workers of node i before their lifetime ends: the agent, the guard or the kernel.
IsWatched(i) == w[i].pc \in Alive \cup {"killed"} \/ (w[i].pc = "blocked" /\ w[i].guarded)

\* The store s after a node has got this sign of the end of member i.
Marked(s, i, sign) == IF ProvesStop(sign) THEN [s EXCEPT !.confirmed = @ \cup {i}] ELSE s

\* The failure detector may lie: a firewall refuses connections, too.  The member is evicted, whatever its state.
RefuseConnection(i) == i \in Members /\ Pay("refusals") /\ StoreBecomes(Marked(Without(store, i), i, "refused"))

\* The word of a guard arrives, which it has sent after its kill.  The word can also get lost.
HearGuard(i) ==
    i \in Members /\ w[i].pc = "crashed" /\ w[i].guarded /\ Pay("marks") /\ StoreBecomes(Marked(store, i, "guard word"))

\* A new agent on the machine of member i can bind its liveness port, which both the agent and the guard have held.
FindPortFree(i) == i \in Members /\ w[i].pc = "crashed" /\ Pay("marks") /\ StoreBecomes(Marked(store, i, "port free"))

\* A member says at its exit that its workers have stopped, or the mark for an earlier doubt arrives late.
MarkStopped(i) ==
    /\ i \in Members \ store.living /\ ~TakesPart(i, Record.round) /\ Pay("marks")
    /\ StoreBecomes([store EXCEPT !.confirmed = @ \cup {i}])

\* The doubt ends, at the latest with the lifetime.  That waits only for workers that somebody is left to stop.
LearnOfStop(i) ==
    /\ Record.doubt /\ i \in Members /\ (IsWatched(i) => ~TakesPart(i, Record.round)) /\ Free
    /\ StoreBecomes(Marked([store EXCEPT !.record.doubt = FALSE], i, "lifetime over"))

\* No port is free, and the lifetime of all workers that were given one of them is over.
ReleasePort ==
    /\ Coordinator.has_read /\ store.busy_ports = Ports /\ Free
    /\ \E port \in Ports :
          /\ \A i \in Slots : IsWatched(i) => ~UsesPort(i, port)
          /\ StoreBecomes([store EXCEPT !.busy_ports = @ \ {port}])

-----------------------------------------------------------------------------

\* What node i does by itself, and what the rendezvous and a coordinator do by themselves, apart from the write.
NodeStep(i) ==
    \/ Join(i) \/ StartWorkers(i) \/ Resume(i) \/ Refused(i) \/ Withdraw(i) \/ LearnOfEnd(i) \/ StopHosting(i)
    \/ RegroupAgain(i) \/ Decide(i) \/ StopWorkers(i) \/ ReplaceGuard(i) \/ GuardKillsWorkers(i) \/ KernelCleansUp(i)
    \/ FollowJob(i) \/ HearOfEnd(i) \/ CloseRun(i) \/ ReadOutcome(i) \/ ChoosePort(i)
CoordinatorStep == Meet \/ ReadRecord \/ Publish \/ AbandonPlan \/ ReleasePort

\* Every step, including faults and timeouts.
Next ==
    \/ CoordinatorStep \/ Plan \/ Conflict \/ LoseReply \/ Stall \/ Wake \/ ReachSaveLimit \/ LoseStore \/ StartNextJob
    \/ \E i \in Slots :
          \/ NodeStep(i) \/ Expire(i) \/ LearnOfStop(i)
          \/ TimeOut(i) \/ GiveUpWaiting(i) \/ OutlastOutage(i) \/ Probe(i) \/ AddressUnreachable(i)
          \/ WorkersSucceed(i) \/ WorkersFail(i) \/ WorkersHang(i) \/ WorkersTimeOut(i) \/ WorkersFailWithPeer(i)
          \/ WorkersExitFatally(i) \/ WorkersObeySignal(i) \/ BeginSave(i) \/ EndSave(i) \/ AnnounceSignal(i)
          \/ Signal(i) \/ Crash(i) \/ Block(i) \/ KillAgent(i) \/ KillGuard(i) \/ ExpireEarly(i)
          \/ RefuseConnection(i) \/ HearGuard(i) \/ FindPortFree(i) \/ MarkStopped(i)

\* The specification without fairness, for the invariants.
Spec == Init /\ [][Next]_vars

\* Nodes and coordinators take their steps, dead heartbeats expire, and time passes.  No fault or timeout has to happen.
\* The last line follows from weak fairness of Plan and Conflict, which takes TLC much longer to evaluate.
Fairness ==
    /\ WF_vars(CoordinatorStep) /\ WF_vars(\E i \in Slots : Expire(i)) /\ WF_vars(\E i \in Slots : LearnOfStop(i))
    /\ WF_vars(ReachSaveLimit)
    /\ \A i \in Slots : WF_vars(NodeStep(i))
    /\ \A i \in (IF RunsToEnd THEN Slots ELSE {}) : WF_vars(WorkersSucceed(i) \/ WorkersFailWithPeer(i))
    /\ []<>(~Coordinator.has_read \/ left.rounds = 0 \/ store.busy_ports = Ports)
Fair == Init /\ [][Next]_vars /\ Fairness

-----------------------------------------------------------------------------
(* What must hold. *)

\* Two nodes that have started workers in the same round.
Peers(i, j) == i # j /\ w[i].given.round > 0 /\ w[i].given.round = w[j].given.round

\* The ranks of the workers of node i, which count up from the field `first` of its ranks.
RanksFrom(i, first) == w[i].given.ranks[first] .. (w[i].given.ranks[first] + WorkerCount(i) - 1)

\* So far, only workers have had faults.
IsCalm ==
    /\ left.crashes = Crashes /\ left.expiries = Expiries /\ left.signals = Signals /\ left.blocks = Blocks
    /\ left.lost_replies = LostReplies /\ left.stalls = Stalls /\ left.bad_addresses = BadAddresses
    /\ left.agent_kills = AgentKills /\ left.refusals = Refusals

\* So far, no worker has failed by itself.
HasNoFailure == left.failures = Failures /\ left.fatal_exits = FatalExits

\* No two workers of a round have the same RANK, and no two of one role the same ROLE_RANK.
WorkerRanksUnique ==
    \A i, j \in Slots : Peers(i, j) =>
        /\ RanksFrom(i, "first_rank") \cap RanksFrom(j, "first_rank") = {}
        /\ Role(i) = Role(j) => RanksFrom(i, "first_role_rank") \cap RanksFrom(j, "first_role_rank") = {}

\* WORLD_SIZE is the number of the round's workers, and every RANK is below it.
WorkerRanksDense ==
    \A i \in Slots : Record.round > 0 /\ w[i].given.round = Record.round =>
        /\ w[i].given.ranks.world_size = CountWorkers(Members)
        /\ RanksFrom(i, "first_rank") \subseteq 0 .. (CountWorkers(Members) - 1)

\* The workers of a round have one world size, one address and one restart count.
RoundAgrees ==
    \A i, j \in Slots : Peers(i, j) =>
        /\ w[i].given.ranks.world_size = w[j].given.ranks.world_size
        /\ w[i].given.master = w[j].given.master
        /\ w[i].given.restarts = w[j].given.restarts

\* No two rounds ever have all their workers running at the same time.
IsWhole(i) == Runs(i) /\ \A k \in Slots : k \in w[i].given.members => Runs(k) /\ w[k].given.round = w[i].given.round
OneRoundAtATime == \A i, j \in Slots : IsWhole(i) /\ IsWhole(j) => w[i].given.round = w[j].given.round

\* A round whose workers run on without a guard has lost a member for good.  So it is never whole again, and
\* OneRoundAtATime holds however long those workers live, even if the store is lost or another job follows.
UnguardedRoundIsBroken == Record.round > 0 /\ LetsWorkersFinish(Record) => \E i \in Members : ~TakesPart(i, Record.round)

\* A worker never enters the process group of another round: running workers of two rounds never share a port.
NoStaleWorkerJoins ==
    \A i, j \in Slots : Runs(i) /\ Runs(j) /\ w[i].given.port = w[j].given.port => w[i].given.round = w[j].given.round

\* After a loss of the store, that still holds for each port of which the store or a node of the new round knew.
KnownPortsAreAvoided ==
    \A i, j \in Slots : Runs(i) /\ Runs(j) /\ w[i].given.port = w[j].given.port /\ w[i].given.round < w[j].given.round =>
        /\ MayLoseStore
        /\ store.rounds[w[i].given.round].incarnation # store.rounds[w[j].given.round].incarnation
        /\ w[i].given.round \notin KnownPorts(w[j].given.round)

\* The number of nodes in a round is a multiple of the unit.
WholeUnits == Len(store.members) % Unit = 0

\* A node that joins, leaves or is lost costs no restart, and a worker failure costs one at most.
OnlyFailuresCost ==
    LET fatal == IF Record.phase = "failed" /\ Record.cause = "worker failure" /\ ~Record.is_fatal THEN 1 ELSE 0
    IN  Record.restarts + fatal <= Failures - left.failures

\* The job restarts at most MaxRestarts times, and without other faults every worker failure is counted.
RestartsBounded ==
    /\ Record.restarts <= MaxRestarts
    /\ IsCalm /\ Min = Max /\ Record.phase = "interrupted" /\ left.timeouts = Timeouts =>
          Record.restarts = Failures - left.failures

\* With fewer than Min nodes left, healthy workers go on, and failed workers without a restart fail the job.
NoHopelessRestart ==
    Record.phase = "interrupted" /\ Record.expected < Min /\ Record.cause # "worker failure" =>
        \/ "withdrawn" \in Elements(store.reports)
        \/ store.collapsed /\ Record.restarts < MaxRestarts
        \/ left.timeouts < Timeouts

\* Nodes keep their order from round to round, and their ranks unless the job shrinks.
RanksStable ==
    /\ \A p, q \in hist.ranks : p[2] < q[2] => RankIn(store.members, p[1]) < RankIn(store.members, q[1])
    /\ Len(store.members) >= Len(hist.members) => \A p \in hist.ranks : RankIn(store.members, p[1]) = p[2]

\* When a job of fixed size restarts, a standby displaces no member but one that keeps causing failures.
MembersKeepPlaces ==
    IsCalm /\ Min = Max /\ left.timeouts = Timeouts =>
        \A i \in Elements(hist.members) \ Members : hist.record.replace_suspect /\ hist.record.suspect = i

\* A node whose workers fail by themselves in two rounds in a row gives its place to a waiting standby.
FailingNodeYields ==
    LET hadStandby == hist.record.expected + (IF hist.record.replace_suspect THEN 1 ELSE 0) > Max
    IN  IsCalm /\ left.hangs = Hangs /\ hist.record.streak >= 2 /\ hadStandby => hist.record.suspect \notin Members

\* A node is asked to give its place to a standby only if its own workers have failed or hang.
OnlyCulpritYields == Record.replace_suspect => Record.suspect = store.culprit

\* In a job of fixed size without faults, a finished node that exits interrupts nobody.
FinishedMayLeave == IsCalm /\ Min = Max /\ HasNoFailure => Record.phase \notin {"interrupted", "failed"}

\* The node that hosts the store exits only before the first round, or when the job has ended for all.
HostStaysOrEnds == Record.phase \in Ended \/ Record.round = 0 \/ \A i \in Host : w[i].pc \in Alive \cup {"hosting"}

\* A job is recorded as succeeded only if the workers of every node of one round have succeeded.
SuccessIsComplete ==
    Record.phase = "succeeded" => \A i \in Members : w[i].workers = "succeeded" /\ w[i].given.round = Record.round

\* A node exits with 0 without work only if a job with its own command has succeeded since it started.
\* If the node has joined a job or seen it running, it is the last such job.  A node that has heard of a failure fails.
IdleExitIsEarned ==
    \A i \in Slots : w[i].pc = "not needed" =>
        /\ i \notin Late /\ w[i].memory.outcome # "failed"
        /\ \E s \in Elements(store.lost) \cup {Summary} : (i \in Others) \in s.succeeded /\ w[i].memory.launch \in {0, s.launch}

\* A newcomer gets into a later round only with a command that ran in the round before.
NoForeignNode ==
    \A i \in Members : Len(hist.members) > 0 /\ w[i].given.round = 0 =>
        \E j \in Elements(hist.members) : (j \in Others) = (i \in Others)

\* Without a fault, a round does not end while a member says that it saves, unless the wait has had its limit.
GrowthSparesSaves ==
    IsCalm /\ HasNoFailure /\ ~store.save_overdue /\ Record.phase \in {"interrupted", "regrouping"} => store.saving = {}

\* After a fatal exit code, a node never joins again.  When it exits, the job has failed or has left that round.
FatalExitIsFinal ==
    \A i \in Slots : w[i].failure = "fatal" =>
        /\ w[i].pc \notin {"queuing", "joining"}
        /\ w[i].given.round = Record.round /\ Record.phase # "failed" => w[i].pc \notin {"exited", "departed"}

\* The job has room for all nodes that can act, but one of them is not a member.
HasNewcomer ==
    LET able == {i \in Slots : w[i].pc \in Alive}
    IN  /\ Cardinality(able) >= Min /\ RoundSize(Cardinality(able)) = Cardinality(able) /\ ~(able \subseteq Members)
        /\ left.rounds > 0
KeepsNewcomerOut == HasNewcomer /\ Record.phase \in {"running", "regrouping", "interrupted"}

\* Such a node becomes a member, even if a save never ends.  That regrouping ends is part of JobMovesOn.
NewcomerGetsIn == HasNewcomer /\ Record.phase \in {"running", "interrupted"} ~> ~KeepsNewcomerOut

\* While Min nodes can act, a job does not stay between rounds forever: it resumes, starts a round, or ends.
AwaitsDecision ==
    /\ Record.phase \in {"suspected", "regrouping", "interrupted"}
    /\ Cardinality({i \in Slots : w[i].pc \in Alive}) >= Min /\ left.rounds > 0
JobMovesOn == AwaitsDecision ~> ~AwaitsDecision

\* The job succeeds or fails, and every node learns of it.  Or fewer than Min nodes remain, which then time out.
\* A job that has used up the budget Rounds is not excused, because it may be one that restarts forever.
IsUnderWay ==
    LET able == {i \in Slots : w[i].pc \in Alive}
    IN  IF Record.phase \in Ended THEN able # {} ELSE Cardinality(able) >= Min
JobEnds == IsUnderWay ~> ~IsUnderWay

\* These must be violated.  That shows that a round can resume, a job can recover, and standbys can take over.
NeverResumes == \A i \in Slots : store.mail[i].action # "resume"
NeverRecovers == ~(Record.phase = "succeeded" /\ Len(hist.members) > 0)
NeverTakesOver == ~(Len(hist.members) > 0 /\ Elements(hist.members) \cap Members = {})
=============================================================================
