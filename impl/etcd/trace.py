"""The trace format of this protocol (``spec/TRACE_FORMAT.md``)."""

from rallypoint.impl.core.trace import Format
from rallypoint.model.etcd import store, worker

TRACE_FORMAT = Format(5, worker, (store.Get, store.List))
