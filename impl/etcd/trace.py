"""The trace format of this protocol (``spec/TRACE_FORMAT.md``)."""

from rallypoint.impl.core.trace import TraceFormat
from rallypoint.model.etcd import store, worker

TRACE_FORMAT = TraceFormat(5, worker, (store.Get, store.List))
