-------------------------- MODULE DynamicVariants --------------------------
(**************************************************************************************************)
(* What a node does without one of the rules of Dynamic. A cfg file puts one of these operators   *)
(* in the place of a rule, as in `Roster <- Yes`, and a property then fails. [variants] in        *)
(* manifest_dynamic.toml lists the replacements.                                                  *)
(**************************************************************************************************)
EXTENDS Dynamic

Yes(x, d) == TRUE
No(x, d) == FALSE
NoRanks(x) == {}
AsItIs(x) == x
FirstAddress(x) == IF x.rank = 0 THEN x.address ELSE None
AllWhoWait(x, d) == Cardinality(d.waiting)
ClosesForAll(x) == IF x.pc \in {"timed_out", "mismatch"} THEN StartClosing(x, "") ELSE x
=============================================================================
