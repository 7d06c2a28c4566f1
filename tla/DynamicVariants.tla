-------------------------- MODULE DynamicVariants --------------------------
(***************************************************************************)
(* What stands in for a rule of Dynamic that is taken away: PyTorch's way, *)
(* or nothing.  manifest_dynamic.toml says which operator replaces which.  *)
(* Twin of model/dynamic/variants.py.                                      *)
(***************************************************************************)
EXTENDS Dynamic

Yes(x, d) == TRUE
No(x, d) == FALSE
NoRanks(x) == {}
AsItIs(x) == x
FirstAddress(x) == IF x.rank = 0 THEN x.address ELSE None
AllWhoWait(x, d) == Cardinality(d.waiting)
ClosesForAll(x) == IF x.pc \in {"timed_out", "mismatch"} THEN StartClosing(x, "") ELSE x
=============================================================================
