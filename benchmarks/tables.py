"""How the figures of the benchmarks are written in Markdown."""

from __future__ import annotations

import statistics
from collections.abc import Iterable, Sequence


def digits(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.1f}" if value >= 1 else f"{value:.2f}"


def spread(values: Sequence[float]) -> str:
    middle, lowest, highest = (digits(pick(values)) for pick in (statistics.median, min, max))
    dash = " to " if min(values) < 0 else "–"
    return middle if lowest == highest else f"{middle} ({lowest}{dash}{highest})"


def table(head: Sequence[str], rows: Iterable[Sequence[str]], align: str = "---:") -> str:
    lines = [head, ["---", *[align] * (len(head) - 1)], *rows]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)
