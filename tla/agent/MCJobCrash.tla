---- MODULE MCJobCrash ----
\* A node of an elastic job is lost at any moment, and no restart is allowed.
\* Expected: it holds.
EXTENDS Job

\* Each run has an end: without UNCHANGED, TLC would report it as a deadlock.
Checked == Init /\ [][Next \/ UNCHANGED vars]_vars
====
