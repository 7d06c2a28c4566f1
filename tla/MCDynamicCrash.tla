---- MODULE MCDynamicCrash ----
\* One node crashes at any step, perhaps while the agents exchange their ranks. The other one
\* rejoins.
\* Expected: it holds.
EXTENDS Dynamic

\* Each run has an end: without UNCHANGED, TLC would report it as a deadlock.
Checked == Init /\ [][Next \/ UNCHANGED vars]_vars
====
