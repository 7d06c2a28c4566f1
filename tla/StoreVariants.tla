--------------------------- MODULE StoreVariants ---------------------------
(**************************************************************************************************)
(* A wrong read, which a cfg file can put in the place of OnRead. It shows that the refinement of *)
(* AtomicStore is what specifies a read.                                                          *)
(**************************************************************************************************)
EXTENDS Store

\* A reader takes a tombstone for the empty value.
TombstoneIsEmpty(x, entry) == Decide(x, IF entry.token > 0 THEN [entry EXCEPT !.value = Meaning!OrEmpty(@)] ELSE entry)
=============================================================================
