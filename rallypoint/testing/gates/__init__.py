"""Holds, loses and delays the requests of handlers, stores and backends, on the simulator and on a real etcd.

``faults`` lists what can happen to a request. The ``Injector`` of ``injector`` decides about each request, and reports
what has happened. It judges nothing. ``simulated`` and ``real`` intercept the requests, and carry its decisions out.
"""
