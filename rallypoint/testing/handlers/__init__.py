"""Bare rendezvous handlers as the nodes of a job, on a real store, with an exact order of requests.

``machine.py`` is the hypothesis state machine for them, and ``machines.py`` derives one for each handler.
``cluster.py`` runs them, each in a process of its own behind a gate.
``invariants/promises/handlers.py`` says what must hold.
``protocol.py`` says what the harness needs to know of a backend, and ``registry.py`` lists the backends.
"""
