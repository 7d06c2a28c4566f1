---- MODULE MCV3LostReply ----
\* A write gets no reply, and may arrive at any later step, while its node repeats it. Each write
\* takes effect at most once.
\* Expected: it holds.
EXTENDS Rendezvous3

\* Each run has an end: without UNCHANGED, TLC would report it as a deadlock.
Checked == Init /\ [][Next \/ UNCHANGED vars]_vars
====
