"""The live implementation: it performs on real stores and processes what ``model/`` decides.

Each of the three layers needs only those before it. The four modules marked * replace PyTorch's of the same name.

1. The rendezvous::

    etcd_rendezvous.py *            the handlers on etcd; ``etcd_options.py`` has their URL form
    etcd_rendezvous_backend.py *    the compare-and-set register of the backend ``etcd-v2``
    etcd_store.py *, store/         ``torch.distributed.Store`` on etcd, and its requests on each API
    etcd_server.py *, server/       start and supervise an etcd
    core/                           the handler, the driver's loop, options and addresses; knows no protocol
    etcd/, etcd3/, dynamic/         one protocol each, with ``rendezvous.py``, ``client.py`` and ``trace.py``
    transport/                      clients of etcd and TCPStore

2. The agent::

    torchrun.py                     the entry points by which torchrun finds the backends
    dynamic_rendezvous.py           creates the handlers of the dynamic protocol
    agent/                          the only part that touches PyTorch's agent and launcher
    job/                            performs the decisions about the job: ranks, restarts and the outcome
    workers/                        watches and stops the worker processes; ``startup/`` runs inside them

3. The helpers for training scripts::

    checkpoints/                    saves and resumes for ``rallypoint.checkpoints``
    rounds/                         runs inside a worker that keeps its process from round to round
    trainer/                        adapts Hugging Face's Trainer
"""
