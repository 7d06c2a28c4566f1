---- MODULE MCLostReply ----
\* Two nodes join, and the reply to any one write is lost. The node repeats the write, etcd refuses
\* it, and the node finds its own id in the document.
\* Expected: it holds.
EXTENDS Rendezvous

\* Each run has an end: without UNCHANGED, TLC would report it as a deadlock.
Checked == Init /\ [][Next \/ UNCHANGED vars]_vars
====
