"""Translates TLA+ into questions for z3, to prove invariants for any number of nodes. It knows no protocol.

In the order of dependency: ``terms`` (first-order logic), ``values`` (TLA+ values made of terms), ``operators``,
``sets``, ``functions`` and ``spaces`` (what TLA+'s operators mean), ``syntax`` (SANY's output), ``expressions`` and
``actions`` (the translation), ``solver`` (z3), ``second_solver`` (cvc5), ``obligations`` (the induction) and
``examples`` (counterexamples).

The translation is sound for one reason: each symbol that it introduces can be read as the true TLA+ value, and all
facts about the symbol are true in that reading. So what z3 proves for every reading holds in TLA+.
"""
