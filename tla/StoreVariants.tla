--------------------------- MODULE StoreVariants ---------------------------
(**************************************************************************************************)
(* A wrong read, which a cfg file can put in the place of OnVerify. It shows that the refinement  *)
(* of AtomicStore is what specifies a read.                                                       *)
(**************************************************************************************************)
EXTENDS Store

\* A reader does not consult the cancellations, and so returns a void value.
Unverified(x, cancelledAt) == Decide(x)
=============================================================================
