---- MODULE MCEtcdSimulation ----
\* The rendezvous on etcd v2, with faults of all kinds.
\* Run TLC with -simulate -depth 200. Faults.tla says how it chooses the faults.
EXTENDS Rendezvous

FaultBudgets ==
    [crashes |-> Crashes, restarts |-> Restarts, lost_replies |-> LostReplies, delays |-> Delays, expiries |-> Expiries,
    lost_leases |-> LostLeases, rejoins |-> Rejoins, closes |-> Closes, deadlines |-> Deadlines,
    early_wakes |-> EarlyWakes, outages |-> Outages, lost_runs |-> LostRuns]
Chosen == INSTANCE Faults WITH Budgets <- FaultBudgets
PayIfChosen(kind) == (Chosen!IsFault(kind) => Chosen!IsDue(kind)) /\ Chosen!Pay(kind)
Plain == INSTANCE Rendezvous
ArriveLate == Chosen!IsDue("arrival") /\ Plain!Arrive

\* TLC prints a line for each behaviour that has this length.
CONSTANT SimulatedDepth
ReportFaults == Chosen!ReportBehaviour(SimulatedDepth, Members # {})

\* A step in which nothing happens lets a behaviour wait for its next fault.
Simulated == Init /\ [][Next \/ UNCHANGED vars]_vars
====
