-------------------------- MODULE RegisterVariants --------------------------
(**************************************************************************************************)
(* Wrong reads, which a cfg file can put in the place of OnRead. They break no invariant of       *)
(* Register, so they show that the refinement of AtomicRegister is what specifies a read.         *)
(**************************************************************************************************)
EXTENDS Register

\* get_state returns the state before the latest write, as a member of etcd that lags behind would.
\* The first two writes are a creation and its confirmation.
StaleRead(x, result) ==
    IF Absent THEN Ended(x, "absent", NoToken)
    ELSE IF x.pc = "get" /\ Len(effects) > 2 THEN Ended(x, result, effects[Len(effects) - 1][1])
    ELSE Ended(x, result, store.modified)

\* get_state never finds a state.
EmptyRead(x, result) == IF Absent \/ x.pc = "get" THEN Ended(x, "absent", NoToken) ELSE Ended(x, result, store.modified)
=============================================================================
