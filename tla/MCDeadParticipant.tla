---- MODULE MCDeadParticipant ----
\* Two nodes join with --nnodes=3, and one crashes. Its place becomes free, although no other node
\* joins.
\* Expected: it holds.
EXTENDS Rendezvous

\* Each run has an end: without UNCHANGED, TLC would report it as a deadlock.
Checked == Init /\ [][(\E i \in Slots : Calm(i)) \/ Unfair \/ TtlsRunOut \/ UNCHANGED vars]_vars /\ CalmFairness /\ WF_vars(TtlsRunOut)
====
