"""The trace format of this protocol (``spec/TRACE_FORMAT.md``)."""

from rallypoint.impl.core.trace import TraceFormat
from rallypoint.model.etcd3 import worker

TRACE_FORMAT = TraceFormat(2, worker)
