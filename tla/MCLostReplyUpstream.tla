---- MODULE MCLostReplyUpstream ----
\* Under PyTorch's rules, two nodes join and one reply is lost. A confirmation is repeated and
\* counts twice, so the document is final although the other node never confirmed (L-K).
\* Expected: FinalAllConfirmed is violated.
EXTENDS RendezvousPyTorch

\* Each run has an end: without UNCHANGED, TLC would report it as a deadlock.
Checked == Init /\ [][Next \/ UNCHANGED vars]_vars
====
