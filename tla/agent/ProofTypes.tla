----------------------------- MODULE ProofTypes -----------------------------
(***************************************************************************)
(* What the types in a proof need beside the standard modules.  The prover *)
(* has it all built in.  Any comes from the module TLC, and contains every *)
(* value: it is the type of a field that a proof says nothing about.       *)
(***************************************************************************)
EXTENDS TLC, FiniteSets, Integers

FiniteSubsets(S) == {part \in SUBSET S : IsFiniteSet(part)}

\* f gives each of its n keys another number below n.  The prover knows that f then uses all of these numbers.
IsNumbering(f) ==
    /\ \A x \in DOMAIN f : f[x] \in 0 .. (Cardinality(DOMAIN f) - 1)
    /\ \A x, y \in DOMAIN f : f[x] = f[y] => x = y
=============================================================================
