"""The tables, the headline and the plot of the etcd classes, which ``report.py`` writes."""

from __future__ import annotations

import re
import statistics
from collections.abc import Sequence
from typing import Any

from results import ROOT, Record, Results
from tables import digits, spread, table

RESULTS = ROOT / "benchmarks/results/etcd_classes.json"
CALL_RESULTS = RESULTS.with_name("etcd_calls.json")
PYTORCH, OURS = SIDES = ("PyTorch", "rallypoint")
OURS_V3 = "rallypoint on v3"
FIRST, NEXT = ROUNDS = ("the first rendezvous", "after a lost node")
DELAY_MS = 5
DURABLE, DISTANT = ", with fsync", f", behind {DELAY_MS} ms"


def values_of(records: Sequence[Record], name: str) -> list[float]:
    return [record.values[name] for record in records if not record.problem]


def seconds_of(records: Sequence[Record]) -> list[float]:
    return [ms / 1000 for ms in values_of(records, "ms")]


def cell(records: Sequence[Record], name: str) -> str:
    """Return the median and the range, followed by what went wrong in any run."""
    texts = [spread(values)] if (values := values_of(records, name)) else []
    if name != "ms":
        texts = [re.sub(r"\.0+\b", "", text) for text in texts]
    else:
        texts += ["one run"] if len(values) == 1 else []
        texts += [record.problem for record in records if record.problem]
    return "; ".join(texts) or "–"


def _cells(results: Results, part: str, size: int, *names: str) -> list[str]:
    return [cell(results.runs(part, side, size), name) for name in names for side in SIDES]


def _head(first: str, *units: str) -> list[str]:
    return [first, *(f"{side}, {unit}" for unit in units for side in SIDES)]


def _sizes(results: Results) -> list[int]:
    return sorted({record.size for record in results.records if record.part == FIRST})


def rounds_table(results: Results, part: str) -> str:
    rows = [[str(size), *_cells(results, part, size, "ms", "requests")] for size in _sizes(results)]
    return table(_head("nodes", "ms", "requests"), rows)


def calls_tables(results: Results) -> str:
    parts = dict.fromkeys(record.part for record in results.records if record.part not in ROUNDS)
    near = _near_table(results, [part for part in parts if not part.endswith((DURABLE, DISTANT))])
    distant = [part for part in parts if part.endswith(DISTANT)]
    return f"{near}\n\n{_distant_table(results, distant)}" if distant else near


def _distant_table(results: Results, parts: Sequence[str]) -> str:
    columns = [(side, name) for name in ("ms", "round trips") for side in (*SIDES, OURS_V3)]
    rows = [
        [part.removesuffix(DISTANT), *(cell(results.runs(part, side, 1), name) for side, name in columns)]
        for part in parts
    ]
    return table([f"call{DISTANT}", *(f"{side}, {name}" for side, name in columns)], rows)


def _near_table(results: Results, calls: Sequence[str]) -> str:
    rows = [
        [call, *_cells(results, call, 1, "ms", "requests"), *_cells(results, call + DURABLE, 1, "ms")] for call in calls
    ]
    return table(_head("call", "ms", "requests", "ms with fsync"), rows)


def headline(results: Results, template: str) -> str:
    """Compare the largest first rendezvous that both sides have completed in every run."""
    runs = 1 + max(record.repetition for record in results.records)
    for size in reversed(_sizes(results)):
        seconds = [seconds_of(results.runs(FIRST, side, size)) for side in SIDES]
        if all(len(of_side) == runs for of_side in seconds):
            theirs, ours = (digits(statistics.median(of_side)) for of_side in seconds)
            return template.format(size=size, ours=ours, theirs=theirs, cores=results.machine["cores"])
    return ""


def draw(results: Results, figure: Any) -> None:
    sizes = _sizes(results)
    for part, axes in zip(ROUNDS, figure.subplots(1, 2, sharey=True), strict=True):
        for side in SIDES:
            runs = {size: results.runs(part, side, size) for size in sizes}
            complete = [size for size in sizes if runs[size] and not any(record.problem for record in runs[size])]
            seconds = [seconds_of(runs[size]) for size in complete]
            axes.loglog(complete, list(map(statistics.median, seconds)), "o-", label=side)
            axes.fill_between(complete, list(map(min, seconds)), list(map(max, seconds)), alpha=0.2)
        axes.set(title=part, xlabel="nodes", ylabel="seconds")
        axes.set_xticks(sizes, map(str, sizes))
        axes.set_xticks([], minor=True)
        axes.yaxis.set_major_formatter("{x:g}")
        axes.label_outer()
    figure.legend(*axes.get_legend_handles_labels(), loc="outside right center", frameon=False)
