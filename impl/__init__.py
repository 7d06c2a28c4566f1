"""The live implementation: it performs on real stores and processes what ``model/`` decides.

The modules at this level are what users import. Four of them replace PyTorch's modules of the same name.

    agent/                      runs a node's workers; the only part that touches PyTorch's agent and launcher
    checkpoints/                saves and resumes for ``rallypoint.checkpoints``
    core/                       the handler, the driver, options and addresses; knows no protocol
    dynamic/, etcd/, etcd3/     one protocol each, with ``rendezvous.py``, ``client.py``, ``kv.py`` and ``trace.py``
    job/, workers/              perform the agent's decisions about the job, and about its worker processes
    rounds/                     runs inside a worker that keeps its process from round to round
    trainer/                    adapts Hugging Face's Trainer
    transport/                  clients of TCPStore and etcd
    server/                     starting and supervising etcd
"""
