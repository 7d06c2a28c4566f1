---- MODULE MCLostReply ----
\* Two nodes, two places, one lost reply at any write. The node sees a refusal of its own success;
\* it finds itself in the document by its id.
\* Expected: it holds.
EXTENDS Rendezvous

\* Each run has an end: without UNCHANGED, TLC would report it as a deadlock.
Checked == Init /\ [][Next \/ UNCHANGED vars]_vars
====
