"""The live implementation: it performs on real stores and processes what ``model/`` decides.

All but ``agent/`` and ``training/`` is the reference. The four modules marked * replace PyTorch's of the same name::

    etcd_rendezvous.py *            the handlers on etcd; ``etcd_options.py`` has their URL form
    etcd_rendezvous_backend.py *    the compare-and-set register of the backend ``etcd-v2``
    etcd_store.py *, store/         ``torch.distributed.Store`` on etcd, and its requests on each API
    etcd_server.py *, server/       start and supervise an etcd
    dynamic_rendezvous.py           the handlers of the dynamic protocol
    core/                           the handler, the owner of its calls, the driver's loop and options; no protocol
    etcd/, etcd3/, dynamic/         one protocol each, with ``rendezvous.py``, ``client.py`` and ``trace.py``
    transport/                      clients of etcd and TCPStore
"""
