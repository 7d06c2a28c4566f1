---- MODULE MCStoreLateWrite ----
\* Two clients make two calls of `set` or `delete_key` on an absent key, on etcd's v2 API. One write
\* arrives at any later step.
\* Expected: it holds.
EXTENDS Store

\* Each run has an end: without UNCHANGED, TLC would report it as a deadlock.
Checked == Init /\ [][Next \/ UNCHANGED vars]_vars
====
