"""The property test for any ``RendezvousHandler``, through PyTorch's interface alone.

It has the rules, the processes, the history and the checker of the folder above. But it sees no request and no stored
state, so it cannot order requests, and it knows a round only by the store that its members share. ``machine.py`` says
what happens, ``promises.py`` what must hold, ``run.py`` how the agents act, and ``cluster.py`` how the nodes run.
"""
