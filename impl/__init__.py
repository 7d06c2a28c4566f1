"""The live implementation: the model's workers on a real store, under the module and class names of upstream's.

Replace the prefix ``torch.distributed.elastic.rendezvous`` by ``rallypoint.impl``: ``etcd_rendezvous``,
``etcd_rendezvous_backend``, ``etcd_store``, ``etcd_server``. Below them, for each protocol:

                                  all           etcd          etcd3          dynamic
    a process and its run         run, course   etcd_run      etcd3_run      dynamic_run
    the model's requests                        etcd_client   etcd3_client   dynamic_client
    one attempt at one request    connections   etcd_http     etcd3_http     tcpstore, or etcd_http
    the store of a version        kv            etcd_kv       etcd3_kv       dynamic_kv
"""
