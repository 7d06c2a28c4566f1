"""Write docs/reference/benchmarks.md, its plot and the figures in the READMEs from the stored results."""

from __future__ import annotations

import re
import statistics
import sys
from collections import Counter
from collections.abc import Iterable, Sequence
from pathlib import Path

import machine
import recovery
import simulation
from launchers import C10D, C10D_TUNED, C10D_UNSHARED, FT, OUR_C10D, OUR_ETCD3, OURS, STATIC, Launcher
from results import ALONE, RESULTS, RUNS, SIDE_BY_SIDE, Record, Results

ROOT = Path(__file__).resolve().parents[1]
PAGE = ROOT / "docs/reference/benchmarks.md"
PLOT = PAGE.parent / "performance/scale.svg"
TEMPLATE = Path(__file__).with_name("page.md.in")
README_BLOCK = re.compile(r"(?<=<!-- figures: python benchmarks/report.py -->\n).*?(?=<!-- end of figures -->)", re.S)
SIZES = (16, 64, 256)
AGENTS = (C10D, C10D_UNSHARED, C10D_TUNED, FT, *OURS)
HANDLERS = (STATIC, C10D, FT, *OURS)
EVENTS = {
    "failure": "a worker fails",
    "standby": "a standby replaces a killed node",
    "shrink": "the job shrinks after a kill",
    "grow": "a node joins",
    "silent": "a standby replaces a silent node",
}
ENGLISH = {
    "head": "Seconds until the workers of a job on 3 nodes communicate again (median of {runs} runs, {cores} cores, "
    "`make figures`). `c10d` of torch {torch} and ft_launcher {ft} are tuned, and rallypoint has its defaults.",
    "caveat": "Some of these runs ran side by side, which can add a second. ",
    "link": "[Settings, ranges, and up to 1,024 nodes](docs/reference/benchmarks.md).",
}
CHINESE = {
    "head": "3 个节点的作业，从事件发生到 worker 恢复通信所需的秒数（{runs} 次运行的中位数，{cores} 核，"
    "`make figures`）。torch {torch} 的 `c10d` 和 ft_launcher {ft} 已调优，rallypoint 使用默认设置。",
    "caveat": "其中一些运行是并行测量的，可能因此多出约一秒。",
    "link": "[设置、波动范围，以及多达 1,024 个节点的结果](docs/reference/benchmarks.md)。",
    "a worker fails": "一个 worker 失败",
    "a standby replaces a killed node": "备用节点接替被杀死的节点",
    "the job shrinks after a kill": "节点被杀死后作业缩容",
    "a node joins": "新节点加入",
    "a standby replaces a silent node": "备用节点接替无响应的节点",
    "not supported": "不支持",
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


def cell(runs: Sequence[Record], name: str, *, brief: bool = False) -> str:
    """Sum up one value. A run that did not reach it is never left out, and too few runs are counted."""
    if not runs:
        return "not measured"
    values = [run.values[name] for run in runs if name in run.values]
    problems = Counter(run.problem or "not measured" for run in runs if name not in run.values)
    texts = [digits(statistics.median(values)) if brief else spread(values)] if values else []
    texts += [text if count == len(runs) else f"{count} of {len(runs)}: {text}" for text, count in problems.items()]
    if len(runs) < RUNS:
        texts.append("1 run" if len(runs) == 1 else f"{len(runs)} runs")
    return "; ".join(texts) + " †" * (runs[0].mode == SIDE_BY_SIDE and not brief)


def table(head: Sequence[str], rows: Iterable[Sequence[str]], align: str = "---:") -> str:
    lines = [head, ["---", *[align] * (len(head) - 1)], *rows]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def label(launcher: Launcher) -> str:
    return re.sub(r"^[^,]+", r"`\g<0>`", launcher.name)


def event_cell(results: Results, event: str, launcher: Launcher, *, brief: bool = False) -> str:
    if launcher == FT and event in ("shrink", "grow"):
        return "not supported"
    return cell(results.runs(event, launcher.name, 3), "seconds", brief=brief)


def handler_runs(results: Results, launcher: Launcher, size: int, name: str) -> list[Record]:
    """Where idle runs have the machine to themselves, they time the rendezvous, too."""
    idle = results.runs("idle-handlers", launcher.name, size)
    if name != "rendezvous_s":
        return idle
    return [*results.runs("rendezvous", launcher.name, size), *(run for run in idle if run.mode == ALONE)]


def _size_table(results: Results, unit: str, launchers: Sequence[Launcher], name: str) -> str:
    rows = [[label(one), *(cell(handler_runs(results, one, size, name), name) for size in SIZES)] for one in launchers]
    return table([unit, *(f"{size} nodes" for size in SIZES)], rows)


def _training_table(results: Results) -> str:
    rows = []
    for launcher in (C10D_TUNED, FT, OUR_C10D):
        runs = results.runs("training", launcher.name, 2)
        shares = [value for run in runs for name, value in run.values.items() if name.startswith("percent")]
        rows.append([label(launcher), spread(shares) if shares else "not measured"])
    return table(["", "% of the time"], rows)


def _large_table(results: Results) -> str:
    columns = {
        "rendezvous_s": "first rendezvous",
        "first_noticed_s": "kill until the first node notices",
        "rejoin_s": "from then until the next round",
    }
    rows = [[label(one), *(cell(results.runs("large", one.name, 1024), name) for name in columns)] for one in OURS]
    return table(["seconds", *columns.values()], rows)


def _single(results: Results, part: str, launcher: Launcher, size: int, name: str) -> str:
    """Show a value that is measured in one run."""
    for run in results.runs(part, launcher.name, size):
        return digits(run.values[name]) if name in run.values else run.problem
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


def _memory_table(results: Results) -> str:
    nodes = {"host": "the node that hosts the store", "other": "the other node"}
    rows = [
        [text, *(_single(results, "memory", OUR_C10D, 2, f"{at}_{node}_kb") for at in recovery.SAMPLES)]
        for node, text in nodes.items()
    ]
    return table(["KiB", *(f"round {recovery.ROUNDS * share:,.0f}" for share in recovery.SAMPLES.values())], rows)


def page(results: Results) -> str:
    shares = [run.values["cpu_share"] for run in results.records if run.mode == SIDE_BY_SIDE]
    idle_agents = [(one, results.runs("idle-agents", one.name, 16)) for one in HANDLERS[1:]]
    return TEMPLATE.read_text(encoding="utf-8").format(
        machine=results.machine,
        versions=", ".join(f"{name} {version}" for name, version in results.versions.items()),
        runs=RUNS,
        shared_load=statistics.median(shares or [0]),
        idle_s=machine.IDLE_S,
        recovery=recovery,
        cluster=simulation.CLUSTER,
        latency_ms=simulation.CLUSTER.latency * 1000,
        commit_ms=simulation.CLUSTER.commit * 1000,
        settings=table(
            ["launcher", "settings"],
            [[label(one), " ".join(f"`{word}`" for word in one.settings) or "defaults"] for one in AGENTS],
            "---",
        ),
        events=table(
            ["seconds", *EVENTS.values()],
            [[label(one), *(event_cell(results, event, one) for event in EVENTS)] for one in AGENTS],
        ),
        training=_training_table(results),
        rendezvous=_size_table(results, "seconds", HANDLERS, "rendezvous_s"),
        idle=_size_table(results, "kB/s per node", HANDLERS[1:], "idle_kb_s"),
        idle_agents=table(
            ["kB/s per node", "16 agents"], [[label(one), cell(runs, "idle_kb_s")] for one, runs in idle_agents]
        ),
        noticed=_size_table(results, "seconds", OURS, "noticed_s"),
        large=_large_table(results),
        simulated=_simulation_table(results),
        memory=_memory_table(results),
    )


def summary(results: Results, words: dict[str, str]) -> str:
    """Return the block of a README. ``words`` translates from English."""

    def translate(text: str) -> str:
        return words.get(text, text)

    launchers, versions = (C10D_TUNED, FT, OUR_C10D), results.versions
    rows = [
        [translate(text), *(translate(event_cell(results, event, one, brief=True)) for one in launchers)]
        for event, text in EVENTS.items()
    ]
    torch = str(versions.get("torch")).partition("+")[0]
    head = words["head"].format(runs=RUNS, cores=results.machine["cores"], torch=torch, ft=versions.get(FT.name, ""))
    figures = table(["", *(f"`{one.name.partition(',')[0]}`" for one in launchers)], rows)
    runs = [run for event in EVENTS for one in launchers for run in results.runs(event, one.name, 3)]
    caveat = words["caveat"] * any(run.mode == SIDE_BY_SIDE and "seconds" in run.values for run in runs)
    return f"{head}\n\n{figures}\n\n{caveat}{words['link']}\n"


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
        draw(results)
    except (OSError, ValueError, ImportError) as error:
        print(f"report.py: {error}: run `make figures`", file=sys.stderr)
        return 2
    PAGE.write_text(page(results), encoding="utf-8")
    for readme, words in READMES.items():
        text = README_BLOCK.sub(summary(results, words), readme.read_text(encoding="utf-8"))
        readme.write_text(text, encoding="utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main())
