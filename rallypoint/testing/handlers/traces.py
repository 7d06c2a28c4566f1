"""Turns the traces of a job's handlers into a run that the model can replay, and a page can show."""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable
from itertools import accumulate
from pathlib import Path
from typing import TypeVar

from rallypoint.testing.cluster import ClusterError
from rallypoint.testing.handlers import events as on
from rallypoint.testing.handlers.history import HandlerHistory
from rallypoint.testing.handlers.node import HandlerNode, TraceLengths
from rallypoint.testing.traces.files import Source, parse
from rallypoint.testing.traces.protocol import RejectedError
from rallypoint.testing.traces.record import History, Killed, Record
from rallypoint.testing.traces.recorded import InjectedEvent, RecordedRun

_T = TypeVar("_T")
MAX_READS = 10_000


def read_at_one_moment(read: Callable[[], _T]) -> _T:
    """Read the growing records of several running nodes until two reads agree.

    A single read could have an effect without its cause, because it visits the nodes one after the other.
    """
    previous = read()
    for _ in range(MAX_READS):
        if (current := read()) == previous:
            return current
        previous = current
    raise ClusterError(f"the records of the nodes have changed between each two of {MAX_READS} reads")


def describe_rejection(error: RejectedError, run: RecordedRun) -> str:
    """Say in one line how a node has deviated from the model, and in another one how exactly."""
    return f"expected {run.lanes[error.slot]} {error.summary}\nIn record {error.number} of its trace{error.found}"


class Recording:
    def __init__(self, history: HandlerHistory) -> None:
        self._protocol = history.protocol
        self._nodes = history.nodes
        self._departures: defaultdict[HandlerNode, list[TraceLengths]] = defaultdict(list)
        self._interruptions: list[TraceLengths] = []
        self._events: list[tuple[str, str, TraceLengths]] = []
        self._size: object = None
        self._has_ended = False
        self.run: RecordedRun | None = None
        history.listeners.append(self._note_departure)

    def end(self) -> None:
        """The nodes are about to be ended, which is no part of their run."""
        self._has_ended = True

    def _note_departure(self, event: on.HandlerEvent) -> None:
        if (isinstance(event, on.Exited) and not self._has_ended) or (
            isinstance(event, on.Ended) and event.is_departure
        ):
            self._departures[event.node].append(lengths := event.node.trace_lengths())
            if isinstance(event, on.Ended) and event.error == "KeyboardInterrupt":
                self._interruptions.append(lengths)

    def trace_lengths(self) -> TraceLengths:
        return {path: length for node in self._nodes.values() for path, length in node.trace_lengths().items()}

    def add_event(self, text: str, node: str, position: TraceLengths) -> None:
        self._events.append((text, f"node {node}" if node else "", position))

    def read_traces(self) -> RecordedRun | None:
        """Set ``run`` to what has happened up to now, and return it. PyTorch's nodes leave no trace."""
        files = read_at_one_moment(self._read_files)
        size = [(len(lines), len(self._departures[node])) for node, _, lines in files], len(self._events)
        if size == self._size:
            return self.run
        self._size = size
        traces = [(node, parse(path, "\n".join(lines).encode())) for node, path, lines in files if lines]
        if not traces:
            return self.run
        histories = tuple(self._history(node, source) for node, source in traces)
        events = []
        for text, lane, lengths in self._events:
            positions = tuple(bisect_right(source.lines, lengths.get(source.path, 0)) for _, source in traces)
            events.append(InjectedEvent(text, lane, positions))
        lanes = tuple(f"node {node.name}" for node, _ in traces)
        self.run = RecordedRun("", traces[-1][1].rules, lanes, histories, tuple(events), None)
        return self.run

    def _read_files(self) -> list[tuple[HandlerNode, Path, list[str]]]:
        nodes = self._nodes.values()
        return [(node, path, lines) for node in nodes for path, lines in node.host.read_traces().items()]

    def _history(self, node: HandlerNode, source: Source) -> History:
        """Return a node's trace, with a kill at each of its departures.

        For the model, a node dies when it leaves, and is a new one when it joins again. After Ctrl-C, a call can
        return before the request that it has interrupted is recorded, so that request still comes before the kill.
        """
        history = self._protocol.complete_trace(source)
        source.lines[:] = list(accumulate(source.lines, max))  # An unanswered request stands later than its line.
        interrupted = {lengths.get(source.path) for lengths in self._interruptions}
        for line in sorted({lengths.get(source.path, 0) for lengths in self._departures[node]} - {0}):
            position = bisect_right(source.lines, line)
            following = history[position] if position < len(history) else None
            if line in interrupted and isinstance(following, Record) and following.reply is None:
                position += 1
            history.insert(position, Killed(sum(isinstance(item, Record) for item in history[:position])))
            source.lines.insert(position, max([line, *source.lines[:position]]))
        return history
