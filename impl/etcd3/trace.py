"""The trace format of this protocol (``spec/TRACE_FORMAT.md``)."""

from rallypoint.impl.core.trace import Format
from rallypoint.model.etcd3 import worker

TRACE_FORMAT = Format(2, worker)
