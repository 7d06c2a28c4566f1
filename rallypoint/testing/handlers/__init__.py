"""Bare rendezvous handlers as the nodes of a job, on a real or a simulated store, with an exact order of requests.

Read ``machine.py`` for what the test does, and ``promises.py`` for what it demands. The other modules serve these::

    choose the steps    machines.py (one for each handler), machine_*.py, moves.py, tried.py
    perform them        run.py, agents.py, interface.py, races.py
    run the nodes       session.py, recorder.py, hosts.py, simulated_hosts.py, process.py, servers.py, subclasses.py
    inject faults       cluster.py, gate.py, and ../gates
    record              events.py, history.py, node.py, traces.py
    check               checker.py, demands.py, expectations.py, margins.py, known_defects.py, backend_calls.py
    know a backend      protocol.py, etcd.py, etcd3.py, dynamic.py, registry.py
    test any handler    foreign/
"""
