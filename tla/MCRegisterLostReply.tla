---- MODULE MCRegisterLostReply ----
\* Two clients make one read, and three writes with their tokens. One reply is lost. The client
\* looks for its write in etcd's history, and reports success if it is there.
\* Expected: it holds.
EXTENDS Register

\* Each run has an end: without UNCHANGED, TLC would report it as a deadlock.
Checked == Init /\ [][Next \/ UNCHANGED vars]_vars
====
