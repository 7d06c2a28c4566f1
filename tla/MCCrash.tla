---- MODULE MCCrash ----
\* Two nodes, two places, one crash anywhere. The survivor sees the keep-alive of the dead
\* participant run out and starts a new version; it never gets stuck in the old one.
\* Expected: it holds.
EXTENDS Rendezvous

\* Each run has an end: without UNCHANGED, TLC would report it as a deadlock.
Checked == Init /\ [][Next \/ UNCHANGED vars]_vars
====
