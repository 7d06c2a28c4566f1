"""The agent, which runs a job on top of the rendezvous.

The modules of this folder adapt it to PyTorch's agent, launcher, signals and command line::

    torchrun.py         the entry points by which torchrun finds the backends
    elastic_agent.py    the subclass of PyTorch's agent
    job/                performs the decisions about the job: ranks, restarts and the outcome
    workers/            watches and stops the worker processes; ``startup/`` runs inside them
"""
