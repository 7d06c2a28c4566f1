"""Write the figures of docs/reference/etcd_benchmarks.md, its plot and the READMEs' headline from stored results."""

from __future__ import annotations

import re
import statistics
from collections.abc import Sequence
from pathlib import Path

from report import PLOTS, digits, spread, table
from results import ROOT, Record, Results

RESULTS = ROOT / "benchmarks/results/etcd_classes.json"
PAGE = ROOT / "docs/reference/etcd_benchmarks.md"
BLOCK = re.compile(r"(?<=<!-- python benchmarks/etcd_report.py -->\n).*?(?=<!-- end -->)", re.S)
PYTORCH, OURS = SIDES = ("PyTorch", "rallypoint")
FIRST, NEXT = ROUNDS = ("the first rendezvous", "after a lost node")
DURABLE = ", with fsync"
HEADLINES = {
    ROOT / "README.md": "{size} nodes get their ranks in **{ours} s, against {theirs} s** with PyTorch's handler "
    "(medians, all nodes on {cores} cores).\n",
    ROOT / "README.zh.md": "{size} 个节点得到各自的 rank 需要 **{ours} 秒，而 PyTorch 的 handler 需要 {theirs} 秒**"
    "（中位数，所有节点共用 {cores} 个核）。\n",
}


def values_of(records: Sequence[Record], name: str) -> list[float]:
    return [record.values[name] for record in records if not record.problem]


def seconds_of(records: Sequence[Record]) -> list[float]:
    return [ms / 1000 for ms in values_of(records, "ms")]


def cell(records: Sequence[Record], name: str) -> str:
    """Return the median and the range, followed by what went wrong in any run."""
    texts = [spread(values)] if (values := values_of(records, name)) else []
    if name == "requests":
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


def tables(results: Results) -> str:
    versions = ", ".join(f"{name} {version}" for name, version in results.versions.items())
    parts = [
        "## Results",
        f"They were measured on {results.date}, on {results.machine['cores']} cores of {results.origin().cpu}, "
        f"with {versions}.",
        "![Seconds for a rendezvous, by the number of nodes](performance/etcd_classes.svg)",
    ]
    for part in ROUNDS:
        rows = [[str(size), *_cells(results, part, size, "ms", "requests")] for size in _sizes(results)]
        parts += [f"### {part.capitalize()}", table(_head("nodes", "ms", "requests"), rows)]
    calls = dict.fromkeys(record.part.removesuffix(DURABLE) for record in results.records if record.part not in ROUNDS)
    rows = [
        [call, *_cells(results, call, 1, "ms", "requests"), *_cells(results, call + DURABLE, 1, "ms")] for call in calls
    ]
    parts += ["### The backend and the store", table(_head("call", "ms", "requests", "ms with fsync"), rows)]
    return "\n" + "\n\n".join(parts) + "\n\n"


def headline(results: Results, template: str) -> str:
    """Compare the largest first rendezvous that both sides have completed in every run."""
    runs = 1 + max(record.repetition for record in results.records)
    for size in reversed(_sizes(results)):
        seconds = [seconds_of(results.runs(FIRST, side, size)) for side in SIDES]
        if all(len(of_side) == runs for of_side in seconds):
            theirs, ours = (digits(statistics.median(of_side)) for of_side in seconds)
            return template.format(size=size, ours=ours, theirs=theirs, cores=results.machine["cores"])
    return ""


def blocks() -> dict[Path, str]:
    """Return the generated text of each file. Without stored results, no file shows a figure."""
    if not RESULTS.exists():
        return dict.fromkeys([PAGE, *HEADLINES], "")
    results = Results.load(RESULTS)
    return {PAGE: tables(results), **{readme: headline(results, text) for readme, text in HEADLINES.items()}}


def write_plot(results: Results) -> None:
    import matplotlib
    from matplotlib.figure import Figure

    matplotlib.rcParams.update({"svg.hashsalt": "rallypoint", "svg.fonttype": "none", "font.size": 9})
    figure, sizes = Figure(figsize=(8, 3), layout="constrained"), _sizes(results)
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
    figure.savefig(PLOTS / "etcd_classes.svg", metadata={"Date": None})


def main() -> None:
    write_plot(Results.load(RESULTS))
    for file, block in blocks().items():
        file.write_text(BLOCK.sub(block, file.read_text(encoding="utf-8")), encoding="utf-8")


if __name__ == "__main__":
    main()
