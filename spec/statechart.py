"""The protocol as a state diagram in SVG: one box for each status of the document, an arrow for each way between two.

It works for any table of transitions.

The statuses stand in a column, in the order in which the table names them. A step to the next one goes straight down;
steps that go further share one line for each target, on the left if they lead back, on the right if they lead ahead.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import Literal, NamedTuple, TypeAlias
from xml.sax.saxutils import escape

from rallypoint.model.etcd.document import Transition
from rallypoint.spec.sequence import CHARACTER

Side: TypeAlias = Literal["left", "right"]

BOX, GAP, PORT, LANE, TOP = 112, 46, 26, 26, 34  # width of a box, between boxes, between arrows, between lines, above


class _Way(NamedTuple):
    """All steps from one status to another."""

    source: str
    target: str
    label: str


def ways(table: Sequence[Transition]) -> dict[tuple[str, str], list[str]]:
    """(source, target) -> the names of the steps that lead there, in the table's order."""
    found: dict[tuple[str, str], list[str]] = defaultdict(list)
    for row in table:
        names = found[row.source, row.target]
        if row.name not in names:
            names.append(row.name)
    return dict(found)


def statechart(table: Sequence[Transition], title: str) -> str:
    """The diagram, to stand in a page that has ``sequence.STYLE``."""
    return _Chart([_Way(*pair, " / ".join(names)) for pair, names in ways(table).items()]).svg(title)


class _Chart:
    def __init__(self, found: Sequence[_Way]) -> None:
        self.order = list(dict.fromkeys(name for way in found for name in (way.source, way.target)))
        self.found = found
        self.ports: dict[tuple[str, Side], list[object]] = defaultdict(list)
        self.lines: dict[Side, dict[str, list[_Way]]] = {"left": {}, "right": {}}
        for way in found:
            self._plan(way)
        gaps = {side: self._label_width(side) for side in self.lines}
        self.left = gaps["left"] + LANE * len(self.lines["left"]) + 8
        self.width = self.left + BOX + gaps["right"] + LANE * len(self.lines["right"]) + 8
        self.gaps = gaps
        self.tops: dict[str, int] = {}
        y = TOP
        for name in self.order:
            self.tops[name] = y
            y += self._height(name) + GAP
        self.height = y - GAP + 12
        self.parts: list[str] = []

    def _plan(self, way: _Way) -> None:
        """Take a port on each box for every arrow that is not straight."""
        source, target = self.order.index(way.source), self.order.index(way.target)
        if target == source + 1:
            return
        if source == target:
            self.ports[way.source, "right"].append(way)
            return
        side: Side = "left" if target < source else "right"
        if way.target not in self.lines[side]:
            self.lines[side][way.target] = []
            self.ports[way.target, side].append(way.target)
        self.lines[side][way.target].append(way)
        self.ports[way.source, side].append(way)

    def _label_width(self, side: Side) -> int:
        ports = [port for (_, at), ports in self.ports.items() if at == side for port in ports]
        return 22 + int(CHARACTER * max((len(port.label) for port in ports if isinstance(port, _Way)), default=0))

    def _height(self, name: str) -> int:
        return max(38, 10 + PORT * max(len(self.ports[name, "left"]), len(self.ports[name, "right"])))

    def _port(self, name: str, side: Side, port: object) -> int:
        """The height at which an arrow meets a box."""
        ports = self.ports[name, side]
        middle = self.tops[name] + self._height(name) / 2
        return round(middle + PORT * (ports.index(port) - (len(ports) - 1) / 2))

    def _arrow(self, path: str, x: int, y: int, head: str) -> None:
        self.parts.append(f'<path class="arrow" d="{path}"/><path class="head" d="M{x} {y}{head}"/>')

    def _text(self, x: int, y: int, words: str, kind: str = "") -> None:
        self.parts.append(f'<text{f" class={kind!r}" if kind else ""} x="{x}" y="{y}">{escape(words)}</text>')

    def _box(self, name: str) -> None:
        x, y, height = self.left, self.tops[name], self._height(name)
        kind = "box gone" if name.startswith("(") else "box"
        self.parts.append(f'<rect class="{kind}" x="{x}" y="{y}" width="{BOX}" height="{height}" rx="6"/>')
        self._text(x + BOX // 2, y + height // 2 + 4, name, "lane")

    def _straight(self, way: _Way) -> None:
        x = self.left + BOX // 2
        start, end = self.tops[way.source] + self._height(way.source), self.tops[way.target]
        self._arrow(f"M{x} {start}V{end}", x, end, "l-4 -8h8z")
        self._text(x + 9, (start + end) // 2 + 4, way.label)

    def _loop(self, way: _Way) -> None:
        x, y = self.left + BOX, self._port(way.source, "right", way)
        self._arrow(f"M{x} {y - 7}h9a7 7 0 0 1 0 14h-9", x, y + 7, "l8 -4v8z")
        self._text(x + 22, y + 4, way.label)

    def _line(self, side: Side, place: int, target: str, found: Sequence[_Way]) -> None:
        """The line of one target: every source's arrow leads into it, and it leads to the target."""
        ahead = 1 if side == "right" else -1
        edge = self.left + (BOX if side == "right" else 0)
        x = edge + ahead * (self.gaps[side] + LANE * place + 12)
        end = self._port(target, side, target)
        furthest = max(found, key=lambda way: abs(self._port(way.source, side, way) - end))
        for way in found:
            y = self._port(way.source, side, way)
            turn = 6 if end > y else -6
            onward = f"V{end - turn}Q{x} {end} {x - 6 * ahead} {end}H{edge}" if way is furthest else ""
            self.parts.append(f'<path class="arrow" d="M{edge} {y}H{x - 6 * ahead}Q{x} {y} {x} {y + turn}{onward}"/>')
            start = edge + 10 if side == "right" else edge - 10 - round(CHARACTER * len(way.label))
            self._text(start, y - 4, way.label)
        self.parts.append(f'<path class="head" d="M{edge} {end}l{8 * ahead} -4v8z"/>')

    def svg(self, title: str) -> str:
        for way in self.found:
            if way.source == way.target:
                self._loop(way)
            elif self.order.index(way.target) == self.order.index(way.source) + 1:
                self._straight(way)
        for side, lines in self.lines.items():
            for place, (target, found) in enumerate(lines.items()):
                self._line(side, place, target, found)
        for name in self.order:
            self._box(name)
        x = self.left + BOX // 2
        self.parts.append(f'<circle class="head" cx="{x}" cy="8" r="5"/>')
        self._arrow(f"M{x} 8V{TOP}", x, TOP, "l-4 -8h8z")
        return "\n".join(
            [
                f'<svg class="drawing" role="img" viewBox="0 0 {self.width} {self.height}" '
                f'width="{self.width}" height="{self.height}">',
                f"<title>{escape(title)}</title>",
                *self.parts,
                "</svg>",
            ]
        )
