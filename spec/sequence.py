"""A run as a sequence diagram in SVG: workers and store as lifelines, the document beside them, time downwards.

The picture carries its own background, and a dark variant for viewers that ask for one.
"""

from __future__ import annotations

import textwrap
from collections.abc import Sequence
from typing import Literal, NamedTuple, TypeAlias
from xml.sax import saxutils

from rallypoint.model.text import printable

LANES, BAND, DOCUMENT = (110, 75), 430, 330
"""Widths: between lifelines (with up to three workers, and with more), of the texts beside arrows, of a document."""
LEFT, TOP, LINE, PAD = 70, 84, 15, 14
CHARACTER = 6.7  # width of a character in the monospaced font of the texts

STYLE = """
.drawing text { font: 11px ui-monospace, Menlo, Consolas, monospace; fill: #1d2733 }
.drawing .title { font: bold 15px system-ui, sans-serif }
.drawing .lane { font: bold 12px system-ui, sans-serif; text-anchor: middle }
.drawing .action { font-weight: bold }
.drawing .number { fill: #5d6875; text-anchor: end }
.drawing .back { fill: #ffffff }
.drawing .life { stroke: #8a94a0; stroke-dasharray: 2 3 }
.drawing .arrow { stroke: #3d4855; fill: none }
.drawing .reply { stroke-dasharray: 5 3 }
.drawing .head { fill: #3d4855 }
.drawing .box { fill: #f4f6f7; stroke: #8a94a0 }
.drawing .gone { stroke-dasharray: 4 3 }
.drawing .fault { fill: #b3261e }
.drawing .arrow.fault, .drawing .box.fault { stroke: #b3261e; fill: none }
@media (prefers-color-scheme: dark) {
.drawing text { fill: #dfe5ea }
.drawing .head { fill: #b4bec8 }
.drawing .number { fill: #9aa5b1 }
.drawing .back { fill: #11161b }
.drawing .life, .drawing .box { stroke: #66717d }
.drawing .box { fill: #1a2128 }
.drawing .arrow { stroke: #b4bec8 }
.drawing .fault { fill: #ff9287 }
.drawing .arrow.fault, .drawing .box.fault { stroke: #ff9287; fill: none }
}
"""
"""Of all drawings; a page that holds some has it once."""


Lost: TypeAlias = Literal["", "request", "reply"]


class Event(NamedTuple):
    """One step of a run, in words.

    ``worker``: whose lifeline, "" for what the store does by itself. ``request`` "": nothing was sent. ``document``:
    what stands after the step. ``fault``: told by its colour. ``lost``: what of the exchange did not arrive.
    """

    worker: str
    action: str
    request: str
    reply: str
    document: str
    fault: bool = False
    lost: Lost = ""


def svg(title: str, events: Sequence[Event]) -> str:
    """The diagram as a file of its own. The lifelines are in the order in which the workers first do something."""
    return _drawn(events).svg(title, alone=True)


def figure(title: str, events: Sequence[Event]) -> str:
    """The same, to stand in a page that has ``STYLE``, under a heading of the page's own."""
    return _drawn(events).svg(title, alone=False)


def _drawn(events: Sequence[Event]) -> _Drawing:
    drawing = _Drawing(list(dict.fromkeys(event.worker for event in events if event.worker)))
    for number, event in enumerate(events, start=1):
        drawing.add(number, event)
    return drawing


class _Drawing:
    def __init__(self, workers: Sequence[str]) -> None:
        lane = LANES[len(workers) > 3]
        self._at = {worker: LEFT + lane // 2 + lane * place for place, worker in enumerate(workers)}
        self._last = LEFT + lane * max(len(workers), 1) - lane // 2
        self._store = self._last + BAND
        self._width = self._store + 40 + DOCUMENT
        self._y = TOP
        self._document = ""
        self._parts: list[str] = []

    def add(self, number: int, event: Event) -> None:
        top = self._y
        self._text(LEFT - 16, top + LINE, str(number), "number")
        if event.worker and event.request:
            self._exchange(event)
        else:
            self._happening(event)
        if event.document != self._document:
            self._y = max(self._y, top + self._note(top, event.document))
            self._document = event.document
        self._y += PAD

    def _exchange(self, event: Event) -> None:
        """A request to the store and what became of its reply."""
        worker, before_store = self._at[event.worker], self._last + 24
        self._action(event)
        self._lines(_wrapped(event.request, BAND - 30))
        if event.lost == "request":
            self._arrow(worker, before_store, "fault")
            return
        self._arrow(worker, self._store, "")
        self._lines(_wrapped(event.reply, BAND - 30))
        if event.lost == "reply":
            self._arrow(self._store, before_store, "reply fault")
        else:
            self._arrow(self._store, worker, "reply")

    def _happening(self, event: Event) -> None:
        """Something without a request: an event of a worker, or of the store."""
        x = self._at.get(event.worker, self._store)
        self._parts.append(
            f'<circle class="{"box fault" if event.fault else "box"}" cx="{x}" cy="{self._y + LINE - 4}" r="5"/>'
        )
        self._action(event)
        self._lines(_wrapped(event.request or event.reply, BAND - 30))

    def _action(self, event: Event) -> None:
        words = f"{event.worker}: {event.action}" if event.worker else event.action
        self._y += LINE
        self._text(self._last + 14, self._y, words, "action fault" if event.fault else "action")

    def _lines(self, lines: Sequence[str]) -> None:
        for line in lines:
            self._y += LINE
            self._text(self._last + 14, self._y, line)
        if not lines:
            self._y += 5  # no words, and still room between two arrows

    def _arrow(self, start: int, end: int, kind: str) -> None:
        """A horizontal arrow below the text; one that is lost ends in a cross."""
        self._y += 7
        y, ahead = self._y, 1 if end > start else -1
        self._parts.append(f'<path class="arrow {kind}" d="M{start} {y}H{end}"/>')
        if "fault" in kind:
            self._parts.append(f'<path class="arrow fault" d="M{end - 5} {y - 5}l10 10m0 -10l-10 10"/>')
        else:
            self._parts.append(f'<path class="head" d="M{end} {y}l{-8 * ahead} -4v8z"/>')

    def _note(self, top: int, document: str) -> int:
        """The document in a box beside the store; returns its height."""
        lines = _wrapped(document, DOCUMENT - 20)
        height = LINE * len(lines) + 10
        x = self._store + 24
        self._parts.append(f'<rect class="box" x="{x}" y="{top + 3}" width="{DOCUMENT}" height="{height}" rx="4"/>')
        for place, line in enumerate(lines, start=1):
            self._text(x + 8, top + LINE * place + 3, line)
        return height

    def _text(self, x: int, y: int, words: str, kind: str = "") -> None:
        marked = f' class="{kind}"' if kind else ""
        self._parts.append(f'<text{marked} x="{x}" y="{y}">{escape(words)}</text>')

    def svg(self, title: str, *, alone: bool) -> str:
        """``alone``: with its own style, background and heading."""
        lanes = [*((x, worker) for worker, x in self._at.items()), (self._store, "store")]
        lifelines = [f'<path class="life" d="M{x} {TOP - 10}V{self._y}"/>' for x, _ in lanes]
        heads = [f'<text class="lane" x="{x}" y="{TOP - 20}">{escape(name)}</text>' for x, name in lanes]
        above = 0 if alone else TOP - 40  # where the heading would be
        height = self._y + PAD - above
        own = [
            f"<style>{STYLE}</style>",
            f'<rect class="back" width="{self._width}" height="{height}"/>',
            f'<text class="title" x="{PAD}" y="28">{escape(title)}</text>',
        ]
        return "\n".join(
            [
                f'<svg xmlns="http://www.w3.org/2000/svg" class="drawing" role="img" '
                f'viewBox="0 {above} {self._width} {height}" width="{self._width}" height="{height}">',
                f"<title>{escape(title)}</title>",
                *(own if alone else ()),
                *heads,
                f'<text class="lane" x="{self._store + 24 + DOCUMENT // 2}" y="{TOP - 20}">the document</text>',
                *lifelines,
                *self._parts,
                "</svg>",
                "",
            ]
        )


def escape(words: str) -> str:
    """XML has no form at all for most control characters."""
    return saxutils.escape(printable(words))


def _wrapped(words: str, width: int) -> list[str]:
    return textwrap.wrap(words, int(width / CHARACTER))
