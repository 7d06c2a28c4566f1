---- MODULE MCLostReplyUpstream ----
\* PyTorch's rules, two nodes, one lost reply: a confirmation is repeated, counts twice, and the
\* document is final although the other node never confirmed (L-K).
\* Expected: FinalAllConfirmed is violated.
EXTENDS RendezvousPyTorch

\* Each run has an end: without UNCHANGED, TLC would report it as a deadlock.
Checked == Init /\ [][Next \/ UNCHANGED vars]_vars
====
