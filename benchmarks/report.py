"""Write docs/reference/benchmarks.md, its plots and the figures in the READMEs from the stored results."""

from __future__ import annotations

import math
import re
import statistics
import sys
from collections import Counter
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

import machine
import plan
import restart_traffic
from launchers import OUR_PRELOAD, TIMEOUT_S, Launcher
from plan import AT_SCALE, HANG, KILL, PLAN, RECIPES, RENDEZVOUS, SILENT, SIZES, TRAINER, TRAINING_NODES, TRAININGS, Run
from results import RESULTS, ROOT, TIME_LOST_RESULTS, TORCHFT_RESULTS, Results, Values

from rallypoint.impl.core.options import HEARTBEAT_INTERVAL_S, MAX_MISSED_HEARTBEATS

PAGE = ROOT / "docs/reference/benchmarks.md"
PLOTS = PAGE.parent / "performance"
TEMPLATE = Path(__file__).with_name("page.md.in")
README_BLOCK = re.compile(r"(?<=<!-- figures: python benchmarks/report.py -->\n).*?(?=<!-- end of figures -->)", re.S)
DEFAULT_TIMEOUT_S = HEARTBEAT_INTERVAL_S * MAX_MISSED_HEARTBEATS
COLUMNS = ("`c10d`", "`ft_launcher`", "`rallypoint-c10d`", "with `preload`")
REAL_MODEL_SCRIPTS = {plan.REAL_MODEL: "DDP", plan.REAL_TRAINER: "Trainer"}
REAL_MODEL_COLUMNS = {
    "lost_s": "seconds of delay",
    "lost_steps": "in steps",
    "repeated_steps": "steps repeated",
    "step_s": "seconds for a step",
}
TORCHFT_ROWS = {
    "lost_steps": "delay in steps",
    "step_s": "seconds for a step",
    "lost_s": "seconds of delay",
    "interrupted_s": "… in the interrupted step",
    "handover_s": "… until both nodes begin it again",
    "first_step_s": "… because that step is slower",
    "later_steps_s": "… because the next two are slower",
}
HEADLINES = {
    TRAINER: "Trainer: a node is killed",
    KILL: "a node is killed",
    SILENT: "a node falls silent",
    HANG: "a worker hangs",
}
ENGLISH = (
    "A killed node delays distilgpt2 with DDP by {kept} steps with [`keep_workers`](docs/guides/survivors.md), and by "
    "{preload} with `preload`, against {c10d} with a tuned `c10d` (one fault) and {ft} with `ft_launcher` "
    "(medians of version {version} on {cores} cores, with a checkpoint every {steps} steps). "
    "Side by side with torchft, over {faults} faults each, "
    "`keep_workers` of {compared_version} loses {ours} steps and torchft {theirs}. "
    "[The benchmarks](docs/reference/benchmarks.md) have ranges, other faults, and up to 1,024 nodes.\n"
)
CHINESE = (
    "一个节点被杀死后，distilgpt2 的 DDP 训练在使用 [`keep_workers`](docs/guides/survivors.md) 时延误 {kept} 步，"
    "使用 `preload` 时延误 {preload} 步；调优后的 `c10d` 为 {c10d} 步（仅一次故障），`ft_launcher` 为 {ft} 步"
    "（{version} 版在 {cores} 核上的中位数，每 {steps} 步保存一次 checkpoint）。"
    "与 torchft 直接对比（各 {faults} 次故障）时，"
    "{compared_version} 版的 `keep_workers` 延误 {ours} 步，torchft 延误 {theirs} 步。"
    "范围、其他故障以及多达 1,024 个节点的结果见[性能测试](docs/reference/benchmarks.md)。\n"
)
READMES = {ROOT / "README.md": ENGLISH, ROOT / "README.zh.md": CHINESE}


def digits(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.1f}" if value >= 1 else f"{value:.2f}"


def spread(values: Sequence[float]) -> str:
    middle, lowest, highest = (digits(pick(values)) for pick in (statistics.median, min, max))
    dash = " to " if min(values) < 0 else "–"
    return middle if lowest == highest else f"{middle} ({lowest}{dash}{highest})"


def planned(part: str, launcher: Launcher | None, size: int = TRAINING_NODES) -> Run | None:
    return next((run for run in PLAN if (run.part, run.launcher, run.size) == (part, launcher, size)), None)


def cell(results: Results, run: Run | None, name: str = "seconds", *, brief: bool = False) -> str:
    """Sum up one value. A fault after which it was not reached is never left out, and too few faults are counted."""
    if run is None:
        return "–"
    if not (records := results.runs(*run.key)):
        return "not measured"
    values = [record.values[name] for record in records if name in record.values]
    problems = Counter(record.problem or "not measured" for record in records if name not in record.values)
    texts = [digits(statistics.median(values)) if brief else spread(values)] if values else []
    texts += [f"{count} of {len(records)}: {text}" if values else text for text, count in problems.items()]
    if len(records) < run.faults and not problems:
        texts.append(f"only {len(records)} of {run.faults} faults")
    return "; ".join(texts)


def table(head: Sequence[str], rows: Iterable[Sequence[str]], align: str = "---:") -> str:
    lines = [head, ["---", *[align] * (len(head) - 1)], *rows]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def label(launcher: Launcher) -> str:
    return re.sub(r"^[^,]+", r"`\g<0>`", launcher.name)


def _training_table(results: Results, part: str, **more_columns: str) -> str:
    columns = {"restart_s": "until the new workers start", "seconds": "until the next step", **more_columns}
    rows = [[label(run.launcher), *(cell(results, run, name) for name in columns)] for run in PLAN if run.part == part]
    return table(["seconds", *columns.values()], rows)


def _scale_table(results: Results) -> str:
    rows = [
        [
            label(launcher),
            *(cell(results, planned(RENDEZVOUS, launcher, size), "rendezvous_s") for size in SIZES),
            cell(results, planned(plan.IDLE, launcher, plan.IDLE_NODES), "idle_kb_s"),
        ]
        for launcher in AT_SCALE
    ]
    return table(["", *(f"{size:,} nodes, s" for size in SIZES), "idle, kB/s per node"], rows)


def _traffic_table() -> str:
    rows = [
        [
            f"`{one.backend}`, {one.fault}",
            *(f"{count:,}" for count in (one.nodes, one.requests, one.most_requests)),
            digits(one.bytes / 1e6),
            digits(one.median_bytes / 1e3),
        ]
        for one in sorted(restart_traffic.load(restart_traffic.RESULTS), key=lambda one: (one.backend, one.fault))
    ]
    return table(["", "nodes", "requests", "of the busiest node", "MB", "kB of a typical node"], rows)


def _checkpoint_steps(results: Results) -> float:
    return results.records[0].values.get("checkpoint_steps", 20)  # Earlier releases did not store it.


def _real_model_table(results: Results) -> str:
    def show(faults: Sequence[Values], name: str) -> str:
        values = [each["lost_s"] / each["step_s"] if name == "lost_steps" else each[name] for each in faults]
        return re.sub(r"\.0+\b", "", spread(values)) if name == "repeated_steps" else spread(values)

    rows = []
    for run in plan.ON_REAL_MODEL.values():
        if faults := [record.values for record in results.runs(*run.key)]:
            title = f"{REAL_MODEL_SCRIPTS[run.part]}: {label(run.launcher)}"
            rows.append([title, *(show(faults, name) for name in REAL_MODEL_COLUMNS), str(len(faults))])
    return table(["", *REAL_MODEL_COLUMNS.values(), "faults"], rows)


def torchft_table(results: Results) -> str:
    """Return the delays of ``against_torchft.py``, and where their time goes."""
    runs = plan.AGAINST_TORCHFT.values()
    rows = [[title, *(cell(results, run, name) for run in runs)] for name, title in TORCHFT_ROWS.items()]
    rows.append(["faults", *(str(len(results.runs(*run.key))) for run in runs)])
    return table(["", *plan.AGAINST_TORCHFT], rows)


def _torchft_section() -> str:
    results = Results.load(TORCHFT_RESULTS)
    theirs, ours, _ = (_median(results, run, "lost_steps") for run in plan.AGAINST_TORCHFT.values())
    return (
        f"{torchft_table(results)}\n\nThis is torchft {results.versions['torchft']} on {results.date}, "
        f"on {results.machine['cores']} cores of {results.origin().cpu}. By the medians, a fault costs "
        f"{digits(abs(ours - theirs))} steps {'more' if ours > theirs else 'less'} with `keep_workers` and DDP "
        "than under torchft."
    )


def page(results: Results) -> str:
    real_model = Results.load(TIME_LOST_RESULTS)
    if not (records := real_model.runs(*plan.ON_REAL_MODEL["kept"].key)):
        raise ValueError(f"{TIME_LOST_RESULTS} lacks the row of keep_workers")
    commit_s = records[-1].values["commit_s"]  # Each record has the mean of all commits so far.
    step_s = statistics.median(record.values["step_s"] for record in records)
    scripts = [f"`train_{recipe}.py`" for recipe in RECIPES]
    recipes = [
        [label(one), *(cell(results, planned(part, one)) for part in RECIPES)] for one in TRAININGS[TRAINER] if one
    ]
    memory = [
        [title, *(cell(results, planned(part, OUR_PRELOAD), name, brief=True) for part in RECIPES)]
        for name, title in {"worker_mib": "a worker", "warm_mib": "a warm interpreter"}.items()
    ]
    launchers = [run.launcher for run in (*PLAN, *plan.ON_REAL_MODEL.values())]
    settings = {label(one): " ".join(f"`{word}`" for word in one.settings) for one in launchers}
    return TEMPLATE.read_text(encoding="utf-8").format(
        date=results.date,
        origin=results.origin(),
        machine=results.machine,
        versions=", ".join(f"{name} {version}" for name, version in results.versions.items()),
        faults=plan.FAULTS,
        minutes=plan.MINUTES,
        idle_nodes=plan.IDLE_NODES,
        idle_s=machine.IDLE_S,
        timeout_s=TIMEOUT_S,
        default_timeout_s=DEFAULT_TIMEOUT_S,
        checkpoint_steps=_checkpoint_steps(real_model),
        real_model_date=real_model.date,
        real_model_cpu=real_model.origin().cpu,
        real_model=_real_model_table(real_model),
        torchft=_torchft_section(),
        commit_ms=digits(1000 * commit_s),
        commit_percent=digits(100 * commit_s / step_s),
        killed=_training_table(results, KILL, lost_s="delay"),
        silent=_training_table(results, SILENT),
        hung=_training_table(results, HANG),
        recipes=table(["seconds until the next step", *scripts], recipes),
        memory=table(["MiB", *scripts], memory),
        scale=_scale_table(results),
        traffic=_traffic_table(),
        aftermath_s=restart_traffic.AFTERMATH_S,
        settings=table(
            ["launcher", "settings"], [(name, text) for name, text in sorted(settings.items()) if text], "---"
        ),
    )


def summary(template: str) -> str:
    """Return the block of a README. A row of the real model that was not measured gets a question mark."""
    real, delays = Results.load(TIME_LOST_RESULTS), {}
    for name, run in plan.ON_REAL_MODEL.items():
        steps = [record.values["lost_s"] / record.values["step_s"] for record in real.runs(*run.key)]
        delays[name] = digits(statistics.median(steps)) if steps else "?"
    compared = Results.load(TORCHFT_RESULTS)
    theirs, ours, _ = plan.AGAINST_TORCHFT.values()
    return template.format(
        steps=_checkpoint_steps(real),
        cores=real.machine["cores"],
        version=real.versions["rallypoint"],
        compared_version=compared.versions["rallypoint"],
        faults=len(compared.runs(*ours.key)),
        ours=cell(compared, ours, "lost_steps", brief=True),
        theirs=cell(compared, theirs, "lost_steps", brief=True),
        **delays,
    )


def _median(results: Results, run: Run | None, name: str) -> float:
    """Return NaN, which is not drawn, unless every record has the value."""
    records = results.runs(*run.key) if run else []
    is_complete = records and all(name in record.values for record in records)
    return statistics.median(record.values[name] for record in records) if is_complete else math.nan


def draw_recovery(results: Results, axes: Any) -> None:
    width = 1 / (len(COLUMNS) + 1)
    for column, title in enumerate(COLUMNS):
        seconds = [_median(results, planned(part, TRAININGS[part][column]), "seconds") for part in HEADLINES]
        places = [row + (column + 1) * width - 0.5 for row in range(len(HEADLINES))]
        axes.bar_label(axes.bar(places, seconds, width, label=title.replace("`", "")), fmt=digits, fontsize=8)
    hang_of_c10d = list(HEADLINES).index(HANG) + width - 0.5
    axes.text(hang_of_c10d, 0, " not noticed", rotation=90, ha="center", va="bottom", fontsize=8, color="C0")
    axes.set_xticks(range(len(HEADLINES)), HEADLINES.values())
    axes.set(ylabel="seconds until the next step", ymargin=0.1)


def draw_scale(results: Results, axes: Any) -> None:
    for launcher in AT_SCALE:
        seconds = [_median(results, planned(RENDEZVOUS, launcher, size), "rendezvous_s") for size in SIZES]
        axes.loglog(SIZES, seconds, "o-", label=launcher.name)
    axes.set(xlabel="nodes", ylabel="seconds for a rendezvous")
    axes.set_xticks(SIZES, map(str, SIZES))
    axes.set_xticks([], minor=True)
    axes.yaxis.set_major_formatter("{x:g}")


def write_plots(results: Results) -> None:
    import matplotlib
    from matplotlib.figure import Figure

    matplotlib.rcParams.update({"svg.hashsalt": "rallypoint", "svg.fonttype": "none", "font.size": 9})
    for name, draw in {"recovery": draw_recovery, "scale": draw_scale}.items():
        figure = Figure(figsize=(8, 3), layout="constrained")
        draw(results, figure.subplots())
        figure.legend(loc="outside right center", frameon=False)
        figure.savefig(PLOTS / f"{name}.svg", metadata={"Date": None})


def main() -> int:
    try:
        results = Results.load(RESULTS)
        text = page(results)
    except (OSError, ValueError) as error:
        print(f"report.py: {error}: run `make figures`", file=sys.stderr)
        return 2
    PAGE.write_text(text, encoding="utf-8")
    for readme, template in READMES.items():
        text = README_BLOCK.sub(summary(template), readme.read_text(encoding="utf-8"))
        readme.write_text(text, encoding="utf-8")
    try:
        write_plots(results)
    except ImportError as error:
        print(f"report.py: the text is written, but the plots stay as they were: {error}", file=sys.stderr)
    return 0


if __name__ == "__main__":
    sys.exit(main())
