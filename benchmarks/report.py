"""Write the stored results into the manual, the READMEs and the plots.

A page marks a place with ``<!-- figures: NAME -->`` and ``<!-- end of figures -->``. ``figures`` has the text for each
name, and all text outside these marks is edited in the page itself.
"""

from __future__ import annotations

import math
import re
import statistics
import sys
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

import etcd_report
import large_jobs
import machine
import plan
import restart_traffic
from launchers import OUR_PRELOAD, TIMEOUT_S, Launcher
from plan import AT_SCALE, HANG, KILL, PLAN, RECIPES, RENDEZVOUS, SILENT, SIZES, TRAINER, TRAINING_NODES, TRAININGS, Run
from results import RESULTS, ROOT, TIME_LOST_RESULTS, Results, Values
from tables import digits, spread, table

from rallypoint.impl.core.options import HEARTBEAT_INTERVAL_S, MAX_MISSED_HEARTBEATS

PAGES = [ROOT / name for name in ("docs/reference/benchmarks.md", "benchmarks/README.md", "README.md", "README.zh.md")]
PLOTS = ROOT / "docs/reference/performance"
REGION = re.compile(r"^(<!-- figures: (\S+) -->\n).*?^(?=<!-- end of figures -->)", re.S | re.M)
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
RENDEZVOUS_SENTENCES = {
    "rendezvous": "{size} nodes get their ranks in **{ours} s, against {theirs} s** with PyTorch's handler "
    "(medians, all nodes on {cores} cores).",
    "rendezvous-zh": "{size} 个节点得到各自的 rank 需要 **{ours} 秒，而 PyTorch 的 handler 需要 {theirs} 秒**"
    "（中位数，所有节点共用 {cores} 个核）。",
}
KILLED_NODE_SENTENCES = {
    "killed-node": "With [`keep_workers`](docs/guides/survivors.md), a killed node delays the training of distilgpt2 "
    "by **{ours} steps, against {theirs}** with PyTorch's tuned `c10d` "
    "([measured]({link}) with version {version} on {cores} cores).",
    "killed-node-zh": "使用 [`keep_workers`](docs/guides/survivors.md) 时，一个节点被杀死会使 distilgpt2 的训练"
    "延误 **{ours} 步，而调优后的 PyTorch `c10d` 延误 {theirs} 步**"
    "（{version} 版在 {cores} 核上的[测量结果]({link})）。",
}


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
    return results.records[0].values.get("checkpoint_steps", 20)  # A stored result may lack it.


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


def _provenance(results: Results, command: str) -> str:
    """Return the sentence that says where the results come from. Raise ValueError if they have several origins."""
    cpu, host = results.origin().cpu, results.machine
    versions = ", ".join(f"{name} {version}" for name, version in results.versions.items() if name != "rallypoint")
    return (
        f"`{command}` measured rallypoint {results.versions['rallypoint']} on {results.date}, on {host['cores']} cores "
        f"of {cpu} ({host['architecture']}, {host['system']}), with {versions}."
    )


def _etcd_figures(results: Results, calls: Results) -> dict[str, str]:
    return {
        "etcd-machine": _provenance(results, "make figures-etcd"),
        "etcd-first": etcd_report.rounds_table(results, etcd_report.FIRST),
        "etcd-next": etcd_report.rounds_table(results, etcd_report.NEXT),
        "etcd-calls": f"{etcd_report.calls_tables(calls)}\n\n{_provenance(calls, 'make figures-etcd')}",
        **{name: etcd_report.headline(results, sentence) for name, sentence in RENDEZVOUS_SENTENCES.items()},
    }


def _real_model_figures(results: Results) -> dict[str, str]:
    """A row that was not measured gets a question mark in the READMEs."""
    kept, c10d = (results.runs(*plan.ON_REAL_MODEL[name].key) for name in ("kept", "c10d"))
    if not kept:
        raise ValueError(f"{TIME_LOST_RESULTS} lacks the row of keep_workers")
    commit_s = kept[-1].values["commit_s"]  # Each record has the mean of all commits so far.
    step_s = statistics.median(record.values["step_s"] for record in kept)
    delays = [[record.values["lost_s"] / record.values["step_s"] for record in records] for records in (kept, c10d)]
    ours, theirs = (digits(statistics.median(steps)) if steps else "?" for steps in delays)
    where = {"version": results.versions["rallypoint"], "cores": results.machine["cores"]}
    link = "docs/reference/benchmarks.md#the-delay-on-a-real-model"
    return {
        "real-model": f"{_real_model_table(results)}\n\n{_provenance(results, 'make figures')} "
        f"The jobs wrote a checkpoint every {_checkpoint_steps(results)} steps.",
        "commit": f"Without faults, each commit of `keep_workers` takes {digits(1000 * commit_s)} ms on average, "
        f"or {digits(100 * commit_s / step_s)} % of a step with DDP.",
        **{
            name: sentence.format(ours=ours, theirs=theirs, link=link, **where)
            for name, sentence in KILLED_NODE_SENTENCES.items()
        },
    }


def _job_figures(results: Results) -> dict[str, str]:
    scripts = [f"`train_{recipe}.py`" for recipe in RECIPES]
    recipes = [
        [label(one), *(cell(results, planned(part, one)) for part in RECIPES)] for one in TRAININGS[TRAINER] if one
    ]
    memory = [
        [title, *(cell(results, planned(part, OUR_PRELOAD), name, brief=True) for part in RECIPES)]
        for name, title in {"worker_mib": "a worker", "warm_mib": "a warm interpreter"}.items()
    ]
    return {
        "jobs-machine": _provenance(results, "make figures"),
        "killed": _training_table(results, KILL, lost_s="delay"),
        "silent": f"{_training_table(results, SILENT)}\n\nEvery launcher is tuned to a timeout of {TIMEOUT_S} s. "
        f"The default is {DEFAULT_TIMEOUT_S:g} s for rallypoint, and 15 s for `c10d`.",
        "hung": _training_table(results, HANG),
        "recipes": table(["seconds until the next step", *scripts], recipes),
        "memory": table(["MiB", *scripts], memory),
        "scale": f"{_scale_table(results)}\n\n"
        f"The idle traffic is that of {plan.IDLE_NODES} whole agents over {machine.IDLE_S:g} s.",
    }


def _settings_table() -> str:
    launchers = [run.launcher for run in (*PLAN, *plan.ON_REAL_MODEL.values())]
    settings = {label(one): " ".join(f"`{word}`" for word in one.settings) for one in launchers}
    return table(["launcher", "settings"], [(name, text) for name, text in sorted(settings.items()) if text], "---")


def figures(jobs: Results) -> dict[str, str]:
    """Return the text of each marked region, by its name. ``jobs`` are the results of ``run.py``."""
    return {
        **_job_figures(jobs),
        **_etcd_figures(Results.load(etcd_report.RESULTS), Results.load(etcd_report.CALL_RESULTS)),
        **_real_model_figures(Results.load(TIME_LOST_RESULTS)),
        "traffic": f"{_traffic_table()}\n\nA restart counts from the fault until "
        f"{restart_traffic.AFTERMATH_S} s after the new workers have connected.",
        "large-jobs": large_jobs.report(large_jobs.load(large_jobs.RESULTS)),
        "settings": _settings_table(),
    }


def fill(page: str, texts: Mapping[str, str]) -> str:
    """Return the page with the given text in each of its marked regions."""
    if unknown := {name for _, name in REGION.findall(page)} - texts.keys():
        raise LookupError(f"there are no figures with the name {', '.join(sorted(unknown))}")
    return REGION.sub(lambda region: f"{region[1]}\n{texts[region[2]]}\n\n", page)


def _median(results: Results, run: Run | None, name: str) -> float:
    """Return NaN, which is not drawn, unless every record has the value."""
    records = results.runs(*run.key) if run else []
    is_complete = records and all(name in record.values for record in records)
    return statistics.median(record.values[name] for record in records) if is_complete else math.nan


def draw_recovery(results: Results, figure: Any) -> None:
    axes = figure.subplots()
    width = 1 / (len(COLUMNS) + 1)
    for column, title in enumerate(COLUMNS):
        seconds = [_median(results, planned(part, TRAININGS[part][column]), "seconds") for part in HEADLINES]
        places = [row + (column + 1) * width - 0.5 for row in range(len(HEADLINES))]
        axes.bar_label(axes.bar(places, seconds, width, label=title.replace("`", "")), fmt=digits, fontsize=8)
    hang_of_c10d = list(HEADLINES).index(HANG) + width - 0.5
    axes.text(hang_of_c10d, 0, " not noticed", rotation=90, ha="center", va="bottom", fontsize=8, color="C0")
    axes.set_xticks(range(len(HEADLINES)), HEADLINES.values())
    axes.set(ylabel="seconds until the next step", ymargin=0.1)
    figure.legend(loc="outside right center", frameon=False)


def draw_scale(results: Results, figure: Any) -> None:
    axes = figure.subplots()
    for launcher in AT_SCALE:
        seconds = [_median(results, planned(RENDEZVOUS, launcher, size), "rendezvous_s") for size in SIZES]
        axes.loglog(SIZES, seconds, "o-", label=launcher.name)
    axes.set(xlabel="nodes", ylabel="seconds for a rendezvous")
    axes.set_xticks(SIZES, map(str, SIZES))
    axes.set_xticks([], minor=True)
    axes.yaxis.set_major_formatter("{x:g}")
    figure.legend(loc="outside right center", frameon=False)


def write_plots(jobs: Results) -> None:
    import matplotlib
    from matplotlib.figure import Figure

    matplotlib.rcParams.update({"svg.hashsalt": "rallypoint", "svg.fonttype": "none", "font.size": 9})
    for name, draw, results in (
        ("etcd_classes", etcd_report.draw, Results.load(etcd_report.RESULTS)),
        ("recovery", draw_recovery, jobs),
        ("scale", draw_scale, jobs),
    ):
        figure = Figure(figsize=(8, 3), layout="constrained")
        draw(results, figure)
        figure.savefig(PLOTS / f"{name}.svg", metadata={"Date": None})


def main() -> int:
    try:
        jobs = Results.load(RESULTS)
        texts = figures(jobs)
    except (OSError, ValueError) as error:
        print(f"report.py: {error}: run `make figures`", file=sys.stderr)
        return 2
    for page in PAGES:
        page.write_text(fill(page.read_text(encoding="utf-8"), texts), encoding="utf-8")
    try:
        write_plots(jobs)
    except ImportError as error:
        print(f"report.py: the text is written, but the plots stay as they were: {error}", file=sys.stderr)
    return 0


if __name__ == "__main__":
    sys.exit(main())
