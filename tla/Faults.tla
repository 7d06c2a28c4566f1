------------------------------- MODULE Faults -------------------------------
(**************************************************************************************************)
(* Two ways to let TLC choose the faults of a protocol, instead of a person.                      *)
(*                                                                                                *)
(* Each fault of a protocol calls its operator Pay, which counts it against a budget. A cfg file  *)
(* replaces that operator with one that also asks this module, so no action is listed here.       *)
(*                                                                                                *)
(*   - A search gives each kind the budget k, and stops all faults after the k-th. So one run     *)
(*     visits every combination of k faults, and the states that they share only once.            *)
(*   - A simulation makes the faults rare. Otherwise TLC chooses a fault as often as any other    *)
(*     step, and most behaviours have used up their budgets before a round is complete.           *)
(*                                                                                                *)
(* `rallypoint tlc` writes the modules that use this one. MCEtcdSimulation is an example.         *)
(**************************************************************************************************)
EXTENDS Integers, Sequences, TLC

CONSTANT Budgets        \* for each kind of fault, how often it may happen in one behaviour

VARIABLE left           \* what is left of these budgets, and of those for a client's calls

\* A client's calls are counted like faults, but are neither limited nor made rare here.
IsFault(kind) == kind \in DOMAIN Budgets

\* How often each kind of fault has happened.
Used == [kind \in DOMAIN Budgets |-> Budgets[kind] - left[kind]]

\* The protocols' own operator.
Pay(kind) == left[kind] > 0 /\ left' = [left EXCEPT ![kind] = @ - 1]

\* TLC's registers, in which each thread keeps notes that are no part of a state.
Seen == 1
Rarities == 2
Stage == 3

-----------------------------------------------------------------------------
(* A search *)

\* A search assumes this formula, so that TLC evaluates it first.
BeginSearch == TLCSet(Seen, {})

\* TLC itself reports its progress only once a minute.
ReportProgress ==
    TLCGet("distinct") % 5000 = 0 =>
        PrintT("progress: " \o ToString(TLCGet("distinct")) \o " states, " \o ToString(TLCGet("queue")) \o " queued")

\* This invariant is always true. It prints each combination of faults that the search reaches.
ReportCombination ==
    /\ ReportProgress
    /\ \/ left \in TLCGet(Seen)
       \/ TLCSet(Seen, TLCGet(Seen) \cup {left}) /\ PrintT("faults " \o ToString(Used))

-----------------------------------------------------------------------------
(* A simulation *)

\* These kinds end no node and no round, so they can be frequent. Any other kind, also a new one, is rare. The arrival of
\* a delayed write has a weight, too, because it would otherwise come within a few steps.
Mild ==
    {"lost_replies", "delays", "late_grants", "arrival", "early_wakes", "compactions", "restarts", "rejoins",
     "vanishings", "forgettings", "give_ups"}

\* A kind with the rarity n is allowed in one of n attempts, and never if n is 0. Each behaviour draws its own rarities,
\* so that some kinds meet often in it while others stay away (swarm testing).
Draw ==
    [kind \in DOMAIN Budgets \cup {"arrival"} |->
        RandomElement(IF kind \in Mild THEN {3, 9, 27} ELSE {60, 180, 0})]

\* May a step of this kind happen now? The rarities are drawn in a behaviour's second state. The thread that repeats the
\* steps of a counterexample, in order to print it, has none.
IsDue(kind) ==
    /\ TLCGet("level") > 2
    /\ kind \in DOMAIN TLCGet(Rarities) => LET n == TLCGet(Rarities)[kind] IN n > 0 /\ RandomElement(1 .. n) = 1

\* This invariant is always true. It draws the rarities, and prints one line for each behaviour of this length.
ReportBehaviour(depth, hasRound) ==
    /\ TLCGet("level") <= 2 =>
          /\ TLCSet(Rarities, IF TLCGet("level") = 2 THEN TLCEval(Draw) ELSE [none |-> 0])
          /\ TLCSet(Stage, "no round")
    /\ TLCGet(Stage) = "no round" /\ hasRound => TLCSet(Stage, "round")
    /\ TLCGet(Stage) # "printed" /\ TLCGet("level") = depth =>
          PrintT(TLCGet(Stage) \o ", faults " \o ToString(Used)) /\ TLCSet(Stage, "printed")
=============================================================================
