---- MODULE MCDeadParticipant ----
\* Two nodes for three places, one crash: no dead entry stays, although nobody else comes.
\* Expected: it holds.
EXTENDS Rendezvous

\* Each run has an end: without UNCHANGED, TLC would report it as a deadlock.
Checked == Init /\ [][(\E i \in Slots : Calm(i)) \/ Unfair \/ TtlsRunOut \/ UNCHANGED vars]_vars /\ CalmFairness /\ WF_vars(TtlsRunOut)
====
