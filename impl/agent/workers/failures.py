"""Reads and writes the text of failures. No other module looks at what another library's exception says."""

from __future__ import annotations

import builtins
import re
from collections.abc import Mapping, Sequence
from typing import Any

from torch.distributed.elastic.multiprocessing.errors import ProcessFailure

from rallypoint.model.agent.workers.failures import Symptom
from rallypoint.model.agent.workers.status import WorkerStatus

_COMMUNICATION = re.compile(
    r"gloo|[nhrx]ccl|Dist\w*Error|collective|monitored_?barrier|507048|EI000[26]", re.IGNORECASE
)
_TIMEOUT = re.compile(r"time[ds]? ?out|507048|failed to pass monitoredBarrier", re.IGNORECASE)
_BROKEN_CONNECTION = re.compile(
    r"connection ?(\w+ )?(closed|reset|refused|aborted|error)|broken ?pipe|socket closed|remote ?(error|process)"
    r"|DistNetworkError",
    re.IGNORECASE,
)


def read_symptom(errors: Sequence[str]) -> Symptom:
    """``errors`` are a worker's exception and those that led to it, each as "Type: text"."""
    text = "\n".join(error for error in errors if not error.startswith("SystemExit"))
    if not text:
        return Symptom.NONE
    if not _COMMUNICATION.search(text):
        return Symptom.CONNECTION_ERROR if _BROKEN_CONNECTION.search(text) else Symptom.OTHER
    if _TIMEOUT.search(text):
        return Symptom.COLLECTIVE_TIMEOUT
    return Symptom.PEER_LOST if _BROKEN_CONNECTION.search(text) else Symptom.COLLECTIVE_ERROR


def status_from_traceback(status: WorkerStatus, traceback: str) -> WorkerStatus:
    """Put in the exceptions that ``@record`` has written. Any type that Python lacks may be a RuntimeError."""
    errors = errors_in_traceback(traceback)
    kinds = (getattr(builtins, error.partition(":")[0], RuntimeError) for error in errors)
    return status._replace(errors=errors, has_runtime_error=RuntimeError in kinds)


def errors_in_traceback(traceback: str) -> tuple[str, ...]:
    """Return the exceptions in a formatted traceback, the last one first."""
    return tuple(reversed(re.findall(r"(?m)^  .*\n(\w[\w.]*(?::.*)?)$", traceback)))


def with_root_cause(failures: Mapping[int, ProcessFailure], rank: int, *notes: str) -> dict[int, ProcessFailure]:
    """Return PyTorch's failures such that its summary calls ``rank`` the root cause, and shows the notes with it.

    PyTorch takes the first of those with the earliest time. But it counts whole seconds, and dates a worker without an
    error file by the time of its own poll.
    """
    root = failures[rank]
    root.timestamp = min(failure.timestamp for failure in failures.values())
    message: Any = root.message  # With an error file it is a dictionary, which ``error_file_data`` shares.
    if not isinstance(message, dict):
        root.message = "\n  ".join([message, *notes])
    elif notes and "py_callstack" in (details := message.get("extraInfo", {})):
        traceback = "\n".join([details["py_callstack"].rstrip(), *notes])
        vars(root)["message"] = {**message, "extraInfo": {**details, "py_callstack": traceback}}
    return {rank: root, **failures}
