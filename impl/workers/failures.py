"""Tells from a worker's exit code and exception whether it has failed by itself, or because of another worker."""

from __future__ import annotations

import re
import signal
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from torch.distributed.elastic.multiprocessing.errors import ProcessFailure

from rallypoint.model.job.evidence import MAX_MESSAGE_LENGTH, OWN, PEER, UNKNOWN, WAITED, Failure

SHELL_SIGNAL_BASE = 128  # A wrapper script exits with this plus the number of the signal that ended its worker.

_COMMUNICATION = re.compile(r"gloo|[nhrx]ccl|Dist\w*Error|collective|monitored_?barrier", re.IGNORECASE)
_TIMEOUT = re.compile(r"timed? ?out|failed to pass monitoredBarrier", re.IGNORECASE)
_BROKEN_CONNECTION = re.compile(
    r"connection ?(\w+ )?(closed|reset|refused|aborted|error)|broken ?pipe|socket closed|remote ?(error|process)"
    r"|DistNetworkError",
    re.IGNORECASE,
)


def killing_signal(exit_code: int | None) -> int:
    """Return the signal that has ended a worker, or 0."""
    if exit_code is not None and exit_code < 0:
        return -exit_code
    if exit_code is not None and SHELL_SIGNAL_BASE < exit_code < SHELL_SIGNAL_BASE + signal.NSIG:
        return exit_code - SHELL_SIGNAL_BASE
    return 0


def classify_failure(rank: int, exit_code: int | None, errors: Sequence[str]) -> Failure:
    """Describe a failure. ``errors`` are the worker's exception and those that led to it, each as "Type: text"."""
    text = "\n".join(errors)
    is_communication = _COMMUNICATION.search(text)
    if is_communication and _TIMEOUT.search(text):
        kind = WAITED
    elif _BROKEN_CONNECTION.search(text):
        kind = PEER
    elif is_communication or text.startswith("SystemExit"):
        kind = UNKNOWN
    elif errors or killing_signal(exit_code) not in (0, signal.SIGABRT):  # NCCL's watchdog aborts a rank that waits.
        kind = OWN
    else:
        kind = UNKNOWN
    return Failure(kind, rank, exit_code, text.partition("\n")[0][:MAX_MESSAGE_LENGTH])


def errors_in_traceback(traceback: str) -> tuple[str, ...]:
    """Return the exceptions in a formatted traceback, the last one first."""
    return tuple(reversed(re.findall(r"(?m)^  .*\n(\w[\w.]*(?::.*)?)$", traceback)))


def most_telling(failures: Iterable[Failure]) -> Failure | None:
    """Return the failure that most likely has caused the others. Among equals, it is the first."""
    order = (OWN, UNKNOWN, WAITED, PEER)
    return min(failures, key=lambda each: (order.index(each.kind), not killing_signal(each.exit_code)), default=None)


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
