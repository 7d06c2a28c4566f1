---- MODULE MCDynamicWithoutRoster ----
\* Without roster: a node takes its place in a round that has lost rank 0.
\* Expected: RanksDense is violated.
EXTENDS DynamicVariants

\* Each run has an end: without UNCHANGED, TLC would report it as a deadlock.
Checked == Init /\ [][Next \/ UNCHANGED vars]_vars
====
