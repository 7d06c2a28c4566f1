"""Composes faults and races for any calls to etcd, and checks the history that results.

``wire`` decides what happens to each request. ``simulated`` and ``real`` are the two testbeds that obey it. ``machine``
has the base of the state machines, whose subclasses add a rule for each public call, and a specification.
"""
