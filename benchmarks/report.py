"""Plots, the page of benchmarks and the README's figures, from the stored results: ``python benchmarks/report.py``.

May live here: how results are shown. Must not live here: measuring, and any figure that is not in a result file.
"""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from results import EVENTS, ON_TCPSTORE, OURS, RESULTS, Results, digits, spread
from targets import judged

ROOT = Path(__file__).resolve().parent.parent
PAGE = ROOT / "docs/reference/benchmarks.md"
PLOTS = PAGE.with_name("performance")
BLOCK = re.compile(r"(<!-- figures: .*? -->\n).*?(<!-- end of figures -->)", re.S)

CHINESE = {
    "a node joins": "新节点加入",
    "a worker fails": "一个 worker 失败",
    "a spare steps in": "备用节点接替",
    "a killed node is replaced": "替换被终止的节点",
    "{} nodes meet": "{} 个节点会合",
    "seconds": "秒",
    "not checked": "未检查",
    "an agent ends": "agent 退出",
    "stalled after {} s": "{} 秒后仍停滞",
    "Release 1e64590 and ft_launcher 0.4.1, with `--max-restarts=3`, on {} cores ({}):": (
        "1e64590 版本与 ft_launcher 0.4.1\uff0c`--max-restarts=3`\uff0c{} 核\uff08{}\uff09\uff1a"
    ),
    "[How it is measured, and all backends](docs/reference/benchmarks.md).": (
        "[测量方法及所有后端](docs/reference/benchmarks.md)。"
    ),
}
READMES: dict[Path, Callable[[str], str]] = {ROOT / "README.md": str, ROOT / "README.zh.md": CHINESE.__getitem__}
"""Each with what translates its words."""

# Told apart without colour, too.
STYLES = {
    "etcd": {"color": "#b00020", "marker": "o", "linestyle": "-"},
    "etcd-v2": {"color": "#e07b00", "marker": "s", "linestyle": "--"},
    "c10d": {"color": "#7a7a7a", "marker": "^", "linestyle": ":"},
    "ft_launcher": {"color": "#000000", "marker": "x", "linestyle": ":"},
    "rallypoint-c10d": {"color": "#6a2fa8", "marker": "P", "linestyle": "-"},
    "rallypoint-etcd-v2": {"color": "#008b9b", "marker": "*", "linestyle": "--"},
    "rallypoint-etcd": {"color": "#0b5fa5", "marker": "D", "linestyle": "-"},
    "rallypoint-etcd3": {"color": "#0a7d4f", "marker": "v", "linestyle": "-."},
}


# --- plots --------------------------------------------------------------------------------------------------------


def _growth(axes: Any, results: Results, part: str, name: str, label: str, title: str) -> None:
    """One line for each backend, both axes logarithmic."""
    for backend, style in STYLES.items():
        sizes = [size for size in results.sizes(part, backend) if results.values(part, backend, size, name)]
        if sizes:
            medians = [results.median(part, backend, size, name) for size in sizes]
            axes.plot(sizes, medians, label=backend, markersize=5, **style)
    axes.set(xscale="log", yscale="log", ylabel=label, title=title)


def _powers(axes: Any, sizes: Iterable[int], label: str) -> None:
    """Plain numbers at both axes."""
    axes.yaxis.set_major_formatter(lambda value, _: digits(value))
    ticks = sorted(set(sizes))
    axes.set_xticks(ticks, [f"{tick:,}" for tick in ticks])
    axes.minorticks_off()
    axes.set_xlabel(label)
    axes.grid(alpha=0.3)


def _bars(axes: Any, results: Results, part: str, name: str, label: str, title: str) -> None:
    """One bar for each backend, with its figure."""
    found = {
        backend: value
        for backend in STYLES
        for size in results.sizes(part, backend)[:1]
        if (value := results.median(part, backend, size, name)) is not None
    }
    bars = axes.barh(list(found), list(found.values()), color=[STYLES[backend]["color"] for backend in found])
    axes.bar_label(bars, [digits(value) for value in found.values()], padding=3)
    axes.margins(x=0.2)
    axes.invert_yaxis()
    axes.set(xlabel=label, title=title)


def _meeting(figure: Any, results: Results, scale: Any) -> None:
    for axes, part, title in zip(
        figure.subplots(1, 2, sharey=True), ("processes", "threads"), ("a process each", "threads of one"), strict=True
    ):
        _growth(axes, results, part, "seconds", "seconds until the last has met", f"N workers arrive at once, {title}")
        _powers(axes, (size for one in STYLES for size in results.sizes(part, one)), "N, workers")
    figure.axes[0].legend()


def _load(figure: Any, results: Results, scale: Any) -> None:
    shown = (
        ("processes", "requests", "requests", "Requests at etcd"),
        ("moved", "kilobytes", "kB", "Bytes to and from etcd"),
        ("processes", "etcd_cpu", "seconds of CPU", "CPU of etcd"),
    )
    for axes, (part, name, label, title) in zip(figure.subplots(1, 3), shown, strict=True):
        _growth(axes, results, part, name, label, title)
        _powers(axes, (size for one in STYLES for size in results.sizes(part, one)), "N, workers")
    figure.axes[0].legend()


def _life(figure: Any, results: Results, scale: Any) -> None:
    shown = (
        ("again", "16 members meet again"),
        ("crash", "1 of 4 members is replaced after a crash"),
        ("last-call", "16 workers, time beyond the last call"),
    )
    for axes, (part, title) in zip(figure.subplots(3, 1), shown, strict=True):
        _bars(axes, results, part, "seconds", "seconds", title)


def _idle(figure: Any, results: Results, scale: Any) -> None:
    axes = figure.subplots(1, 3)
    _bars(axes[0], results, "idle", "kilobytes", "kB", "Memory of one more idle member")
    _bars(axes[1], results, "idle", "threads", "threads", "Threads of 32 idle members")
    _growth(axes[2], results, "store", "milliseconds", "milliseconds", "One get from the store")
    _powers(axes[2], (size for one in STYLES for size in results.sizes("store", one)), "keys in the store")
    axes[2].legend()


def _scale(figure: Any, results: Results, scale: Any) -> None:
    here, there = figure.subplots(1, 2)
    for backend, style in STYLES.items():
        pairs = [one for one in scale["validation"] if one["backend"] == backend]
        if pairs:
            sizes = [one["workers"] for one in pairs]
            line, points = {**style, "marker": ""}, {**style, "linestyle": ""}
            here.plot(sizes, [one["predicted"] for one in pairs], label=f"{backend}, simulated", **line)
            here.plot(sizes, [one["measured"] for one in pairs], label=f"{backend}, measured", **points)
        found = scale["predictions"].get(backend, {"sizes": {}})["sizes"]
        if found:
            there.plot(
                [int(size) for size in found], [one["seconds"] for one in found.values()], label=backend, **style
            )
            guessed = {int(size): one["seconds"] for size, one in found.items() if not one["simulated"]}
            there.plot(guessed.keys(), guessed.values(), **{**style, "linestyle": ""}, markerfacecolor="white")
    for axes, title in ((here, "The simulation beside this machine"), (there, "Predicted: a machine for each worker")):
        axes.set(xscale="log", yscale="log", ylabel="seconds until the last has met", title=title)
    there.axhline(600, color="black", linewidth=0.8)
    there.annotate("timeout", (64, 650))
    there.annotate("hollow: extrapolated", (0.97, 0.03), xycoords="axes fraction", ha="right")
    _powers(here, {one["workers"] for one in scale["validation"]}, "N, workers")
    _powers(there, {int(size) for one in scale["predictions"].values() for size in one["sizes"]}, "N, workers")
    here.legend(fontsize="small")
    there.legend()


FIGURES: dict[str, tuple[tuple[float, float], Callable[[Any, Results, Any], None]]] = {
    "meeting": ((11, 4.5), _meeting),
    "load": ((13, 4.2), _load),
    "life": ((8, 6.5), _life),
    "idle": ((14, 4.2), _idle),
    "scale": ((11, 4.5), _scale),
}


def draw(results: Results, scale: Any) -> None:
    """Each figure as SVG and PNG."""
    import matplotlib

    matplotlib.use("Agg")
    matplotlib.rcParams.update({"svg.hashsalt": "rallypoint", "font.size": 9, "axes.titlesize": 10})
    from matplotlib.figure import Figure

    PLOTS.mkdir(exist_ok=True)
    for name, (size, plot) in FIGURES.items():
        figure = Figure(figsize=size, layout="constrained")
        plot(figure, results, scale)
        figure.savefig(PLOTS / f"{name}.svg", metadata={"Date": None})
        figure.savefig(PLOTS / f"{name}.png", dpi=110)


# --- text ---------------------------------------------------------------------------------------------------------


def _row(cells: Iterable[str]) -> str:
    return f"| {' | '.join(cells)} |"


def _table(results: Results, part: str, name: str, first: str) -> str:
    """Medians by size and backend, lowest and highest behind them."""
    backends = [
        one for one in STYLES if any(results.values(part, one, size, name) for size in results.sizes(part, one))
    ]
    sizes = sorted({size for backend in backends for size in results.sizes(part, backend)})
    rows = [_row([first, *(f"`{backend}`" for backend in backends)]), _row(["---:"] * (len(backends) + 1))]
    for size in sizes:
        found = [results.values(part, backend, size, name).values() for backend in backends]
        rows.append(_row([f"{size:,}", *(spread(values) if values else "" for values in found)]))
    return "\n".join(rows)


def _growths(results: Results) -> str:
    told = []
    for backend in STYLES:
        seconds, requests = (results.exponent("processes", backend, name) for name in ("seconds", "requests"))
        if seconds is not None:
            told.append(f"`{backend}` N^{seconds:.2f}" + (f" (requests N^{requests:.2f})" if requests else ""))
    return "From 16 workers to the largest number above, the time grows as " + ", ".join(told) + "." if told else ""


def _targets(results: Results) -> str:
    rows = [_row(["backend", "what", "target", "measured", "verdict"]), _row(["---"] * 5)]
    for target, verdict, figure in judged(results):
        bound = f"{'at least' if target.least else 'at most'} {digits(target.bound)}"
        rows.append(_row([f"`{target.backend}`", target.text, bound, figure, verdict]))
    return "\n".join(rows)


def _conditions(results: Results) -> str:
    machine, dates = results.machine, " and ".join(sorted({record.date for record in results.records}))
    used = ", ".join(f"{name} {number}" for name, number in results.versions.items())
    return f"{dates} on {machine['cores']} cores ({machine['architecture']}), {machine['system']}, with\n{used}"


def _cell(results: Results, part: str, backend: str, size: int, name: str, say: Callable[[str], str]) -> str:
    if results.values(part, backend, size, "ended"):
        return say("an agent ends")
    if given := results.median(part, backend, size, "stalled"):
        return say("stalled after {} s").format(digits(given))
    value = results.median(part, backend, size, name)
    return say("not checked") if value is None else digits(value)


def _rivals(
    results: Results, corner: str, cases: dict[str, tuple[str, int, str]], say: Callable[[str], str] = str
) -> str:
    """A column for each that needs no etcd, a row for each case: (part, size, name of the value)."""
    rows = [_row([corner, *(f"`{one}`" for one in ON_TCPSTORE)]), _row(["---", *["---:"] * len(ON_TCPSTORE)])]
    for text, (part, size, name) in cases.items():
        rows.append(_row([text, *(_cell(results, part, one, size, name, say) for one in ON_TCPSTORE)]))
    return "\n".join(rows)


def _events(results: Results, name: str, corner: str) -> str:
    return _rivals(results, corner, {text: (event, 2, name) for event, text in EVENTS.items()})


def _floors(results: Results, kind: str = "") -> str:
    rows = [_row(["backend", "N", "seconds", "floor, s", "times the floor", "CPU of a worker, ms"])]
    rows.append(_row(["---", *["---:"] * 5]))
    for backend in OURS:
        for size in (16, 64):
            if times := results.over_floor(backend, size, kind):
                took, floor, cpu = (
                    results.median("processes", backend, size, kind + one) for one in ("seconds", "floor", "cpu")
                )
                cells = digits(took), digits(floor), spread(times), digits(1000 * cpu / size)
                rows.append(_row([f"`{backend}`", str(size), *cells]))
    return "\n".join(rows)


def _predictions(scale: Any) -> str:
    rows = [
        _row(["backend", "workers", "seconds", "requests", "CPU of etcd, s", "moved, MB", "document, kB"]),
        _row(["---", *["---:"] * 6]),
    ]
    for backend, told in scale["predictions"].items():
        for size, one in told["sizes"].items():
            if int(size) in (1000, 10_000):
                numbers = (one["seconds"], one["requests"], one["etcd_cpu"], one["moved"] / 1e6, one["document"] / 1e3)
                name = f"`{backend}`" + ("" if one["simulated"] else ", extrapolated")
                rows.append(_row([name, f"{int(size):,}", *map(digits, numbers)]))
    return "\n".join(rows)


def _validation(scale: Any) -> str:
    rows = [_row(["backend", "workers", "measured, s", "simulated, s", "error", "requests", "simulated requests"])]
    rows.append(_row(["---", *["---:"] * 6]))
    for one in scale["validation"]:
        pairs = (one["measured"], one["predicted"]), (one["requests_measured"], one["requests_predicted"])
        seconds, requests = ([digits(value) for value in pair] for pair in pairs)
        rows.append(_row([f"`{one['backend']}`", str(one["workers"]), *seconds, f"{one['error']:+.0%}", *requests]))
    return "\n".join(rows)


def page(results: Results, scale: Any) -> str:
    """docs/reference/benchmarks.md."""
    breaks = "\n".join(f"* `{backend}` fails {told['breaks']}." for backend, told in scale["predictions"].items())
    site = scale["cluster"]
    costs = {"memory, kB": "kilobytes", "threads": "threads", "requests in 10 s": "requests"}
    return f"""# How fast workers meet

<!-- `python benchmarks/report.py` writes this page from benchmarks/results. Change the program, not the page. -->

This page compares rallypoint's backends with PyTorch's `c10d`, `etcd` and `etcd-v2`, and with NVIDIA's `ft_launcher`.
The figures are those of release 1e64590, which used PyTorch's agent, with workers that do not fail when a peer dies.

Each figure is a median. If a measurement was repeated, the lowest and the highest value follow in brackets. Every
measurement has a network of its own and a new store, which keeps its data in memory. The backends take turns.

Measured on {_conditions(results)}. All
workers share these few cores, so many workers take longer here than on a cluster. The requests and the CPU time of
etcd are the same there.

## Targets

{_targets(results)}

## Running jobs

Real agents run a job on two nodes, with default settings and `--max-restarts=3`. The job has gone on when its new
workers have finished an all-reduce over gloo. So the time includes their `import torch`, but not that of a new agent.
A killed node is never the one with the store, and the others notice it only by its heartbeats.

{_events(results, "seconds", "seconds until the job goes on")}

{_events(results, "started", "seconds until the new workers are started")}

{_events(results, "rounds", "rounds")}

## A node that waits

{_rivals(results, "one more waiting node", {text: ("waiting", 16, name) for text, name in costs.items()})}

The memory is without the code that is imported. The threads include the one that waits.

## N workers arrive at once

N workers call `next_rendezvous()` at the same time. The tables show the seconds until the last call has returned,
with the address of rank 0. Exactly N workers are wanted, so there is no last call. The handlers exist before; to
create one takes a request or more. The handler of `ft_launcher` returns no address.

![Seconds until the last worker has met, by N](performance/meeting.svg)

Each worker is a process:

{_table(results, "processes", "seconds", "N")}

All workers are threads of one process:

{_table(results, "threads", "seconds", "N")}

{_growths(results)}

PyTorch's `etcd` is slow for three reasons:

* It sleeps for a second if another worker is opening a version, and for up to 0.1 s before each write.
* All workers write to the same document. If N of them write at the same time, only one succeeds, and the others try
  again.
* After each change, every worker reads the document again.

## The floor

The *floor* of a backend is the time in which N processes send the protocol's number of small requests over bare
sockets, and do nothing else. It is measured just before each meeting.

{_floors(results)}

The workers are forks, so in their first meeting the kernel copies each page of memory that they touch. A real agent
does not pay for that. This is a second run of the same processes, with new handlers and a new id:

{_floors(results, "warm_")}

`rallypoint-c10d` and `rallypoint-etcd-v2` keep PyTorch's format: one pickle names all nodes. To join, the nodes must
read, check and write it one after the other. Their floors do none of this.

## The load on etcd

![Requests, bytes and CPU of etcd, by N](performance/load.svg)

Number of requests, with watches, as etcd counts them:

{_table(results, "processes", "requests", "N")}

## Meeting again

![Seconds to meet again, to replace a crashed member, and beyond the last call](performance/life.svg)

The others notice a crashed member when its keep-alive has expired, after 10 s at most. Until then they go on.

## Idle members, and the store

![Memory and threads of idle members, and one get from the store](performance/idle.svg)

This is without the store of the workers. Rank 0 serves that, for one more thread and its memory.

Milliseconds for one `get` from the store of a rendezvous. The time depends on the number of keys in it (100 bytes
each):

{_table(results, "store", "milliseconds", "keys")}

## Beyond one machine

`python benchmarks/scale.py` simulates larger jobs. It runs the workers and the etcd of the model with a simulated
clock, after it has measured what one request costs. To see how good the simulation is, compare it with real workers
on the same cores. Here, `next_rendezvous()` returns without the address of rank 0:

{_validation(scale)}

This is the prediction for a cluster. Each worker has its own machine, and etcd has {site["etcd_cores"]} cores. The
network takes {site["way"] * 1000:g} ms one way, and etcd commits a write within {site["commit"] * 1000:g} ms:

![Simulated and measured seconds, and predictions for up to 10 000 workers](performance/scale.svg)

{_predictions(scale)}

{breaks}

"Extrapolated" means that this size was not simulated. The figure follows from the growth between the two largest
simulated sizes.

The simulation leaves some things out. No worker dies, and no lease is renewed. Only the requests use etcd's CPU, one
after the other. The workers share parsed documents, so their own CPU time is a little too low.

## Measure it yourself

    make figures                                        # measures everything; first it says how long that takes
    python benchmarks/rendezvous.py --short             # running jobs, waiting nodes, 16 and 64 processes
    python benchmarks/rendezvous.py --parts processes --sizes 2 16
    python benchmarks/report.py                         # writes this page again, from the stored results

`ft_launcher` is "not checked" unless Python finds it. Install it apart, and name the folder in `PYTHONPATH`:

    pip install --no-deps --target build/ft nvidia-resiliency-ext==0.4.1 defusedxml nvidia-ml-py psutil pyyaml
"""


def summary(results: Results, say: Callable[[str], str]) -> str:
    """A README's paragraph."""
    cases = {say(text): (event, 2, "seconds") for event, text in EVENTS.items()}
    cases |= {say("{} nodes meet").format(size): ("processes", size, "seconds") for size in (16, 64)}
    head = say("Release 1e64590 and ft_launcher 0.4.1, with `--max-restarts=3`, on {} cores ({}):").format(
        results.machine["cores"], results.date
    )
    more = say("[How it is measured, and all backends](docs/reference/benchmarks.md).")
    return f"{head}\n\n{_rivals(results, say('seconds'), cases, say)}\n\n{more}\n"


def main() -> int:
    try:
        results = Results.load(RESULTS)
        scale = json.loads(RESULTS.with_name("scale.json").read_text(encoding="utf-8"))
    except (OSError, ValueError) as error:
        print(f"report.py: {error}: run rendezvous.py and scale.py first", file=sys.stderr)
        return 2
    try:
        draw(results, scale)
    except ModuleNotFoundError as error:
        print(f"report.py: {error}: pip install matplotlib", file=sys.stderr)
        return 2
    PAGE.write_text(page(results, scale), encoding="utf-8")
    for readme, say in READMES.items():
        text = BLOCK.sub(rf"\g<1>{summary(results, say)}\g<2>", readme.read_text(encoding="utf-8"))
        readme.write_text(text, encoding="utf-8")
    print(f"written: {PAGE.relative_to(ROOT)}, {len(FIGURES)} plots, the figures in the READMEs")
    return 0


if __name__ == "__main__":
    sys.exit(main())
