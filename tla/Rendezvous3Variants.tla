------------------------ MODULE Rendezvous3Variants -------------------------
(**************************************************************************************************)
(* What a node does without one of the rules of Rendezvous3. A cfg file puts one of these         *)
(* operators in the place of a rule, as in `Leaving <- Lapsing`, and a property then fails.       *)
(* [variants] in manifest_etcd3.toml lists the replacements.                                      *)
(**************************************************************************************************)
EXTENDS Rendezvous3

Always(x) == TRUE
Anyhow(x, y) == TRUE
Never(x) == FALSE
Nothing(x) == {}
Zero(x) == 0
One(x) == 1
Unleased(id) == None
Unaware == 0

\* leave_at_once
Lapsing(x, then) == [At(x, then) EXCEPT !.lease = None]

\* members_decide: who has given up ends the job of all others, too.
CloseForAll(i) ==
    /\ w[i].pc \in {"timed_out", "mismatch"}
    /\ Become(i, At(w[i], "close_read"))
    /\ Quietly /\ UNCHANGED left
=============================================================================
