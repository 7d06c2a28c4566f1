"""Turns the traces of a job's handlers into a run that the model can replay, and a page can show."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping

from rallypoint.live.traces.files import Source, read
from rallypoint.live.traces.record import History, Killed, Record
from rallypoint.live.traces.recorded import InjectedEvent, RecordedRun
from rallypoint.testing.handlers.node import HandlerNode, TraceLengths
from rallypoint.testing.handlers.protocol import Protocol


class Recording:
    def __init__(self, protocol: Protocol, nodes: Mapping[str, HandlerNode]) -> None:
        self._protocol = protocol
        self._nodes = nodes
        self._events: list[tuple[str, str, TraceLengths]] = []
        self.run: RecordedRun | None = None

    def trace_lengths(self) -> TraceLengths:
        return {path: length for node in self._nodes.values() for path, length in node.trace_lengths().items()}

    def add_event(self, text: str, node: str, position: TraceLengths) -> None:
        self._events.append((text, f"node {node}" if node else "", position))

    def read_traces(self) -> None:
        """Set ``run``, when all nodes have ended. PyTorch's nodes leave no trace."""
        nodes = self._nodes.values()
        traces = [(node, read(path)) for node in nodes for path, length in node.trace_lengths().items() if length]
        if not traces:
            return
        histories = tuple(self._history(node, source) for node, source in traces)
        events = []
        for text, lane, lengths in self._events:
            positions = tuple(bisect_right(source.lines, lengths.get(source.path, 0)) for _, source in traces)
            events.append(InjectedEvent(text, lane, positions))
        lanes = tuple(f"node {node.name}" for node, _ in traces)
        self.run = RecordedRun("", traces[-1][1].rules, lanes, histories, tuple(events), None)

    def _history(self, node: HandlerNode, source: Source) -> History:
        """For the model, a node dies when it leaves, and is a new one when it joins again."""
        history = self._protocol.complete_trace(source)
        for line in sorted({lengths.get(source.path, 0) for lengths in node.departures} - {0}):
            position = bisect_right(source.lines, line)
            history.insert(position, Killed(sum(isinstance(item, Record) for item in history[:position])))
            source.lines.insert(position, line)
        return history
