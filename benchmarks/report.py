"""Write docs/reference/benchmarks.md, its plot and the figures in the READMEs from the stored results."""

from __future__ import annotations

import re
import statistics
import sys
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import replace
from pathlib import Path

import machine
import recovery
import simulation
from launchers import (
    C10D,
    C10D_TUNED,
    FT,
    FT_HEARTBEATS,
    OUR_C10D,
    OUR_ETCD3,
    OUR_HANG_TIMEOUT,
    OUR_HEARTBEATS,
    OUR_PRELOAD,
    OURS,
    STATIC,
    TIMEOUT_S,
    Launcher,
)
from results import ALONE, RECIPE_FAULTS, RESULTS, RUNS, SIDE_BY_SIDE, Record, Results

ROOT = Path(__file__).resolve().parents[1]
PAGE = ROOT / "docs/reference/benchmarks.md"
PLOT = PAGE.parent / "performance/scale.svg"
TEMPLATE = Path(__file__).with_name("page.md.in")
README_BLOCK = re.compile(r"(?<=<!-- figures: python benchmarks/report.py -->\n).*?(?=<!-- end of figures -->)", re.S)
SIZES = (16, 64, 256)
AGENTS = (C10D, C10D_TUNED, FT, *OURS)
HANDLERS = (STATIC, C10D, FT, *OURS)
EVENTS = {
    "failure": "a worker fails",
    "standby": "a standby replaces a killed node",
    "shrink": "the job shrinks after a kill",
    "grow": "a node joins",
}
FAULT_PERIOD_S = 30
KILL, SILENT, HANG = "training-kill", "training-silent", "training-hang"
TRAINER = "trainer"
FAULTS = {
    TRAINER: ("Trainer: a node is killed", (C10D_TUNED, FT, OUR_C10D, OUR_PRELOAD)),
    KILL: ("a node is killed", (C10D_TUNED, FT, OUR_C10D, OUR_PRELOAD)),
    SILENT: (f"a node falls silent (timeout {TIMEOUT_S} s)", (C10D_TUNED, FT_HEARTBEATS, OUR_HEARTBEATS)),
    HANG: (f"a worker hangs (timeout {TIMEOUT_S} s)", (FT_HEARTBEATS, OUR_HANG_TIMEOUT)),
}
SHARE = f"% of the time spent training, at one kill in {FAULT_PERIOD_S} s"
EARLIER = "‡"
ENGLISH = {
    "head": "Seconds from a fault to the next step of [the example training](examples/train.py), on 2 nodes with a "
    "core each and a standby (median of {runs} faults, `make figures`). `c10d` of torch {torch} and ft_launcher {ft} "
    "are tuned. The last row is computed from the time that a kill costs.",
    "trainer": " The first row is [a script with Hugging Face's Trainer](examples/train_trainer.py) ({runs} faults), "
    "for which `preload` costs {mib} MiB per worker.",
    "earlier": f"{EARLIER} was measured at an earlier commit or on another processor. ",
    "link": "[Settings, ranges, and up to 1,024 nodes](docs/reference/benchmarks.md).",
}
CHINESE = {
    "head": "从故障发生到[示例训练](examples/train.py)完成下一步所需的秒数：2 个节点各占一核，另有一个备用节点"
    "（{runs} 次故障的中位数，`make figures`）。torch {torch} 的 `c10d` 和 ft_launcher {ft} 已调优。"
    "最后一行由每次杀死节点所损失的时间算出。",
    "trainer": "第一行是[使用 Hugging Face Trainer 的脚本](examples/train_trainer.py)（{runs} 次故障），"
    "`preload` 为它的每个 worker 多占用 {mib} MiB 内存。",
    FAULTS[TRAINER][0]: "Trainer：节点被杀死",
    "earlier": f"{EARLIER} 表示在较早的提交或另一种处理器上测得。",
    "link": "[设置、波动范围，以及多达 1,024 个节点的结果](docs/reference/benchmarks.md)。",
    FAULTS[KILL][0]: "节点被杀死",
    FAULTS[SILENT][0]: f"节点无响应（超时 {TIMEOUT_S} 秒）",
    FAULTS[HANG][0]: f"worker 卡住（超时 {TIMEOUT_S} 秒）",
    SHARE: f"每 {FAULT_PERIOD_S} 秒杀死一个节点时，训练时间所占的百分比",
    "with `preload`": "使用 `preload`",
    "not noticed": "无法察觉",
    "not measured": "未测量",
    "the job fails": "作业失败",
    f"not in {recovery.RECOVERY_TIMEOUT_S} s": f"{recovery.RECOVERY_TIMEOUT_S} 秒内未恢复",
}
READMES = {ROOT / "README.md": ENGLISH, ROOT / "README.zh.md": CHINESE}


def digits(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.1f}" if value >= 1 else f"{value:.2f}"


def spread(values: Sequence[float]) -> str:
    middle, lowest, highest = (digits(pick(values)) for pick in (statistics.median, min, max))
    return middle if lowest == highest else f"{middle} ({lowest}–{highest})"


def cell(results: Results, runs: Sequence[Record], name: str, *, brief: bool = False) -> str:
    """Sum up one value. A run that did not reach it is never left out, and too few runs are counted."""
    if not runs:
        return "not measured"
    values = [run.values[name] for run in runs if name in run.values]
    problems = Counter(run.problem or "not measured" for run in runs if name not in run.values)
    texts = [digits(statistics.median(values)) if brief else spread(values)] if values else []
    texts += [text if count == len(runs) else f"{count} of {len(runs)}: {text}" for text, count in problems.items()]
    if len(runs) < RECIPE_FAULTS.get(runs[0].part, RUNS):
        texts.append("1 run" if len(runs) == 1 else f"{len(runs)} runs")
    return "; ".join(texts) + " †" * (runs[0].mode == SIDE_BY_SIDE) + _age_mark(results, runs)


def _age_mark(results: Results, runs: Sequence[Record]) -> str:
    return f" {EARLIER}" if any(map(results.is_earlier, runs)) else ""


def table(head: Sequence[str], rows: Iterable[Sequence[str]], align: str = "---:") -> str:
    lines = [head, ["---", *[align] * (len(head) - 1)], *rows]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def label(launcher: Launcher) -> str:
    return re.sub(r"^[^,]+", r"`\g<0>`", launcher.name)


def event_cell(results: Results, event: str, launcher: Launcher) -> str:
    if launcher == FT and event in ("shrink", "grow"):
        return "not supported"
    return cell(results, results.runs(event, launcher.name, 3), "seconds")


def handler_runs(results: Results, launcher: Launcher, size: int, name: str) -> list[Record]:
    """Where idle runs have the machine to themselves, they time the rendezvous, too."""
    idle = results.runs("idle-handlers", launcher.name, size)
    if name != "rendezvous_s":
        return idle
    return [*results.runs("rendezvous", launcher.name, size), *(run for run in idle if run.mode == ALONE)]


def _size_table(results: Results, unit: str, launchers: Sequence[Launcher], name: str) -> str:
    rows = [
        [label(one), *(cell(results, handler_runs(results, one, size, name), name) for size in SIZES)]
        for one in launchers
    ]
    return table([unit, *(f"{size} nodes" for size in SIZES)], rows)


def training_cell(results: Results, part: str, launcher: Launcher, name: str, *, brief: bool = False) -> str:
    """Besides the stored values, ``name`` can be "percent": what a fault leaves of a period."""
    runs = results.runs(part, launcher.name, 2)
    for index, run in enumerate(runs):
        if "lost_s" in run.values:
            percent = 100 * max(0, 1 - run.values["lost_s"] / FAULT_PERIOD_S)
            runs[index] = replace(run, values={**run.values, "percent": percent})
    return cell(results, runs, name, brief=brief)


def _training_table(results: Results, part: str, **more_columns: str) -> str:
    columns = {"restart_s": "until the new workers start, s", "seconds": "until the next step, s", **more_columns}
    title, launchers = FAULTS[part]
    rows = [[label(one), *(training_cell(results, part, one, name) for name in columns)] for one in launchers]
    return table([title, *columns.values()], rows)


def _speedup(results: Results, recipe: str, rival: Launcher) -> str:
    """Return how many times as long the rival takes as ``preload``, if both were measured on the same code."""
    slow, fast = (results.runs(recipe, one.name, 2) for one in (rival, OUR_PRELOAD))
    if not slow or not fast or slow[0].origin != fast[0].origin or any(run.problem for run in (*slow, *fast)):
        return "not measured"
    slow_s, fast_s = (statistics.median(run.values["seconds"] for run in runs) for runs in (slow, fast))
    return digits(slow_s / fast_s)


def _recipe_table(results: Results) -> str:
    head = ["recipe", "faults", "cold, s", "`preload`, s", "cold ÷ `preload`", "worker, MiB", "warm interpreter, MiB"]
    rows = [
        [
            f"`train_{recipe}.py`",
            str(faults),
            *(training_cell(results, recipe, one, "seconds") for one in (OUR_C10D, OUR_PRELOAD)),
            _speedup(results, recipe, OUR_C10D),
            *(training_cell(results, recipe, OUR_PRELOAD, name, brief=True) for name in ("worker_mib", "warm_mib")),
        ]
        for recipe, faults in RECIPE_FAULTS.items()
    ]
    return table(head, rows)


def _large_table(results: Results) -> str:
    columns = {
        "rendezvous_s": "first rendezvous",
        "first_noticed_s": "kill until the first node notices",
        "rejoin_s": "from then until the next round",
    }
    rows = [
        [label(one), *(cell(results, results.runs("large", one.name, 1024), name) for name in columns)] for one in OURS
    ]
    return table(["seconds", *columns.values()], rows)


def _single(results: Results, part: str, launcher: Launcher, size: int, name: str) -> str:
    """Show a value that is measured in one run."""
    for run in results.runs(part, launcher.name, size):
        return (digits(run.values[name]) if name in run.values else run.problem) + _age_mark(results, [run])
    return "not measured"


def _simulation_table(results: Results) -> str:
    columns = {
        "rendezvous_s": "first rendezvous, s",
        "rejoin_s": "expiry until the next round, s",
        "requests": "requests for that",
        "etcd_cpu_s": "CPU of etcd, s",
        "mb": "traffic, MB",
    }
    sites = (("simulated-here", 1024, "this machine"), ("simulated-cluster", 1024, "a cluster"))
    rows = [
        [f"{size:,} nodes on {site}", *(_single(results, part, OUR_ETCD3, size, name) for name in columns)]
        for part, size, site in (*sites, ("simulated-cluster", 10_000, "a cluster"))
    ]
    return table(["simulated", *columns.values()], rows)


def _origin(results: Results) -> str:
    if (latest := results.latest) is None:
        return "No stored run names its commit."
    return (
        f"The latest run is of {latest.date}, with the code of commit {latest.commit}, on this processor: {latest.cpu}."
    )


def page(results: Results) -> str:
    shares = [run.values["cpu_share"] for run in results.records if run.mode == SIDE_BY_SIDE]
    launchers = sorted((*AGENTS, FT_HEARTBEATS, OUR_PRELOAD, OUR_HEARTBEATS, OUR_HANG_TIMEOUT), key=label)
    idle_agents = [(one, results.runs("idle-agents", one.name, 16)) for one in HANDLERS[1:]]
    return TEMPLATE.read_text(encoding="utf-8").format(
        machine=results.machine,
        versions=", ".join(f"{name} {version}" for name, version in results.versions.items()),
        runs=RUNS,
        shared_load=statistics.median(shares or [0]),
        idle_s=machine.IDLE_S,
        origin=_origin(results),
        period_s=FAULT_PERIOD_S,
        timeout_s=TIMEOUT_S,
        cluster=simulation.CLUSTER,
        latency_ms=simulation.CLUSTER.latency * 1000,
        commit_ms=simulation.CLUSTER.commit * 1000,
        settings=table(
            ["launcher", "settings"],
            [[label(one), " ".join(f"`{word}`" for word in one.settings) or "defaults"] for one in launchers],
            "---",
        ),
        events=table(
            ["seconds", *EVENTS.values()],
            [[label(one), *(event_cell(results, event, one) for event in EVENTS)] for one in AGENTS],
        ),
        trainer=_training_table(results, TRAINER),
        trainer_faults=RECIPE_FAULTS[TRAINER],
        trainer_speedup=_speedup(results, TRAINER, FT),
        recipes=_recipe_table(results),
        killed=_training_table(results, KILL, lost_s="time lost, s", percent="time spent training, %"),
        silent=_training_table(results, SILENT),
        hung=_training_table(results, HANG),
        rendezvous=_size_table(results, "seconds", HANDLERS, "rendezvous_s"),
        idle=_size_table(results, "kB/s per node", HANDLERS[1:], "idle_kb_s"),
        idle_agents=table(
            ["kB/s per node", "16 agents"],
            [[label(one), cell(results, runs, "idle_kb_s")] for one, runs in idle_agents],
        ),
        large=_large_table(results),
        simulated=_simulation_table(results),
    )


def summary(results: Results, words: dict[str, str]) -> str:
    """Return the block of a README. ``words`` translates from English."""

    def cells(part: str, name: str = "seconds") -> list[str]:
        return [training_cell(results, part, launcher, name, brief=True) for launcher in FAULTS[part][1]]

    lines = [
        ["", "`c10d`", "`ft_launcher`", "`rallypoint-c10d`", "with `preload`"],
        [FAULTS[KILL][0], *cells(KILL)],
        [FAULTS[SILENT][0], *cells(SILENT), "–"],
        [FAULTS[HANG][0], "not noticed", *cells(HANG), "–"],
        [SHARE, *cells(KILL, "percent")],
    ]
    trainer = ""
    if results.runs(TRAINER, OUR_PRELOAD.name, 2):
        lines.insert(1, [FAULTS[TRAINER][0], *cells(TRAINER)])
        trainer = words["trainer"].format(runs=RECIPE_FAULTS[TRAINER], mib=cells(TRAINER, "warm_mib")[-1])
    titles, *rows = ([words.get(text, text) for text in line] for line in lines)
    figures = table(titles, rows)
    torch = str(results.versions.get("torch")).partition("+")[0]
    head = words["head"].format(runs=RUNS, torch=torch, ft=results.versions.get(FT.name, ""))
    caveat = words["earlier"] if EARLIER in figures else ""
    return f"{head}{trainer}\n\n{figures}\n\n{caveat}{words['link']}\n"


def draw(results: Results) -> None:
    import matplotlib
    from matplotlib.figure import Figure

    matplotlib.rcParams.update({"svg.hashsalt": "rallypoint", "svg.fonttype": "none", "font.size": 9})
    figure = Figure(figsize=(8, 3), layout="constrained")
    titles = {"rendezvous_s": "Rendezvous, s", "idle_kb_s": "Idle traffic per node, kB/s"}
    for axes, (name, title) in zip(figure.subplots(1, 2), titles.items(), strict=True):
        for number, launcher in enumerate(HANDLERS):
            runs = {size: handler_runs(results, launcher, size, name) for size in SIZES}
            found = {size: [run.values[name] for run in runs[size] if name in run.values] for size in SIZES}
            medians = {size: statistics.median(values) for size, values in found.items() if values}
            axes.loglog(list(medians), list(medians.values()), "o-", color=f"C{number}", label=launcher.name)
        axes.set(title=title, xlabel="nodes")
        axes.set_xticks(SIZES, map(str, SIZES))
        axes.set_xticks([], minor=True)
        axes.yaxis.set_major_formatter("{x:g}")
    figure.legend(*axes.get_legend_handles_labels(), loc="outside right center", frameon=False)
    PLOT.parent.mkdir(exist_ok=True)
    figure.savefig(PLOT, metadata={"Date": None})


def main() -> int:
    try:
        results = Results.load(RESULTS)
    except (OSError, ValueError) as error:
        print(f"report.py: {error}: run `make figures`", file=sys.stderr)
        return 2
    PAGE.write_text(page(results), encoding="utf-8")
    for readme, words in READMES.items():
        text = README_BLOCK.sub(summary(results, words), readme.read_text(encoding="utf-8"))
        readme.write_text(text, encoding="utf-8")
    try:
        draw(results)
    except ImportError as error:
        print(f"report.py: the text is written, but the plot stays as it was: {error}", file=sys.stderr)
    return 0


if __name__ == "__main__":
    sys.exit(main())
