---- MODULE MCCrash ----
\* One of two nodes crashes at any step. The survivor sees its keep-alive expire, and starts a new
\* version.
\* Expected: it holds.
EXTENDS Rendezvous

\* Each run has an end: without UNCHANGED, TLC would report it as a deadlock.
Checked == Init /\ [][Next \/ UNCHANGED vars]_vars
====
