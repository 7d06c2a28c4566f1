r"""Translates TLA+ into questions for z3, to prove invariants for any number of nodes. It knows no protocol.

In the order of dependency: ``terms`` (first-order logic), ``values`` (TLA+ values made of terms), ``operators``,
``sets``, ``functions`` and ``spaces`` (what TLA+'s operators mean), ``syntax`` (SANY's output), ``expressions`` and
``actions`` (the translation), ``solver`` (z3), ``second_solver`` (cvc5), ``obligations`` (the induction) and
``examples`` (counterexamples).

The translation is sound for one reason: each symbol that it introduces can be read as the true TLA+ value, and all
facts about the symbol are true in that reading. So what z3 proves for every reading holds in TLA+.

It translates these operators:

* the Boolean ones, ``IF``, ``CASE``, ``LET``, and ``\A``, ``\E`` and ``CHOOSE`` over a set;
* ``+``, ``-``, ``*``, ``..``, comparisons, and ``%`` and ``\div``, which are undefined unless the divisor is positive;
* ``\in``, ``\subseteq``, ``\cup``, ``\cap``, ``\``, ``\X``, ``UNION``, ``Cardinality``, and comprehensions with one
  variable;
* the constructors of functions and records, application, ``EXCEPT`` and ``DOMAIN``;
* ``Len``, ``Head``, ``Tail``, ``Append``, ``\o``, ``SubSeq`` and ``SelectSeq``;
* as types, on the right of ``\in``: ``Nat``, ``Int``, ``STRING``, ``BOOLEAN``, ``Seq``, ``SUBSET``, sets of records and
  of functions, and those of ``ProofTypes.tla``.

A new constant needs a type in ``Given``, such as ``Step \in Nat /\ Step > 0`` for a divisor.
"""
