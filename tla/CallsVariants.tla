--------------------------- MODULE CallsVariants ---------------------------
(***************************************************************************)
(* What the machine of Calls.tla would do without one of its rules.  Each  *)
(* lets a race in.  [variants] in manifest_calls.toml says which operator  *)
(* each of these replaces.                                                 *)
(***************************************************************************)
EXTENDS Calls

\* A node counts as new until a join has succeeded.
IsNewUntilAdmitted(s) == s.joined # "yes" /\ ~s.hasLeft

\* A member adopts a state of any age.
MayAdoptAnyState(call) == IsMember(m)

\* A question changes the node also while a turn runs.
MayAdoptInTurn(call) == ~IsOld(call) /\ (IsMember(m) \/ m.turns # <<>>)

\* A member that has seen the run closed needs no withdrawal.
HoldsOpenPlace(call) == call.id = m.admitted /\ ~m.seenClosed

\* These switch a rule off.
No == FALSE
Never(call) == FALSE
=============================================================================
