"""``rallypoint check``: the model, the TLA+ specification, torchrun jobs and the live property run, in one table."""

from __future__ import annotations

import importlib.util
import os
import time
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import closing
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path

import click
from rich.console import Console
from rich.text import Text

from rallypoint.cli.check.formal import check_model, check_proof, check_tla
from rallypoint.cli.check.report import page
from rallypoint.cli.check.rows import Checked, Row, Seen, checking, join, run_part
from rallypoint.cli.check.summary import summary_table
from rallypoint.cli.shared import spaces
from rallypoint.cli.shared.console import coloured, spinners, table, wide_console
from rallypoint.cli.shared.options import file_option, json_option, number_option, write_json, write_text
from rallypoint.impl.etcd_server import EtcdServer, find_etcd
from rallypoint.live.jobs.player import Setting
from rallypoint.live.jobs.search import search_jobs
from rallypoint.live.machine.draw import WORKERS, JobSpace
from rallypoint.live.machine.registry import backends
from rallypoint.live.machine.run import LONGEST, run_machine, sample_profile
from rallypoint.live.processes import network
from rallypoint.live.processes.parallel import NoResultError, run_as_completed
from rallypoint.live.processes.torchrun_job import run_job
from rallypoint.model.errors import UnusableError
from rallypoint.model.verdicts import HARNESS_FAILED, HOLDS
from rallypoint.spec.protocols import JOB, of_module
from rallypoint.tla.tools.manifest import load_manifest
from rallypoint.tla.tools.toolchain import find_jar, find_java

TORCHRUN = {"cpu": 240.0, "npu": 480.0}  # seconds for one job on a busy machine; torch_npu is imported in each process

BOUNDARY = (
    (
        "proved",
        "for any number of our nodes and of faults, the TLA+ specification of each protocol gives unique and dense "
        "ranks and one world size within the bounds; so do tla/Meeting.tla and, while the store is not lost, the "
        "batches; tla/Job.tla gives the workers such ranks. This trusts SANY, z3 and our translator",
    ),
    (
        "exhaustive",
        "the protocols and the job, at small sizes: every reachable state and labelled edge of the model and of the "
        "TLA+ specification; and each step is a step of Meeting, in the configurations named x-meeting",
    ),
    ("sampled", "the live runs: the random jobs that were generated, on this machine's processes and this etcd"),
    (
        "assumed",
        "etcd is linearizable for the requests we send; for progress, but not for safety, a lease expires only if its "
        "process has died or is paused for longer than a TTL; a creation of the backend's state that is "
        "delayed does not outlive the state that was created meanwhile",
    ),
)
NOT_CHECKED_EVER = "the other properties with more nodes or faults than stated; etcd clusters; other versions of torch"
CAN_PROVE = importlib.util.find_spec("z3") is not None  # it has no wheel for every platform


@dataclass(frozen=True, slots=True)
class Devices:
    """What workers compute on. ``text``: what the report says of it; ``environment``: of processes that use it;
    ``members``: of a live job at most."""

    kind: str
    collectives: str
    members: int
    text: str
    not_checked: str
    environment: Mapping[str, str]


Part = Callable[[], Checked]


@click.command("check")
@number_option("--examples", 5, None, "Number of random jobs for each backend.", default=20)
@click.option("--seed", type=int, default=0, show_default=True, help="The same seed gives the same random jobs.")
@click.option(
    "--device", type=click.Choice(["cpu", "npu"]), default="cpu", show_default=True, help="What the workers use."
)
@number_option("--nproc", 2, 64, f"Number of NPUs. No random job has more members than that.  [default: {WORKERS}]")
@file_option("--html", "html_file", "Write all results to one HTML page. It needs no network.")
@click.option("--verbose", is_flag=True, help="Also print a table of all single checks.")
@json_option
def command(
    examples: int,
    seed: int,
    device: str,
    nproc: int | None,
    html_file: Path | None,
    json_file: Path | None,
    verbose: bool,
) -> int:
    """Check the model, the TLA+ specification, and real jobs on a real etcd and a real TCPStore.

    This searches the model, runs TLC, and compares both state graphs. It starts torchrun jobs, and runs random jobs
    with real processes and faults. The exit code is 0 only if every check holds. With --device npu, the workers
    also communicate by hccl: on real NPUs if there are any, else on an emulation of CANN. The report says which.
    """
    console = wide_console()
    etcd, java, jar = find_etcd(), find_java(), find_jar()
    tools = {"etcd": etcd.version, "java": java.version, "jar": jar.sha256}
    devices = _devices(device, nproc)
    console.print(devices.text)
    no_network = network.why_unavailable()
    left_out = [name for name, backend in backends().items() if backend.listens and no_network]
    whole_jobs = 0 if no_network else max(2, examples // 5)
    live = {
        f"live jobs on {name}": partial(_check_live, name, examples, whole_jobs, seed, devices)
        for name in backends()
        if name not in left_out
    }
    started = time.monotonic()
    checked = _check_all(live, partial(_check_torchrun, devices, no_network), LONGEST + 120 * examples, console)
    rows, seen = checked.rows, checked.seen
    tools |= checked.tools
    cells = [(row.part, row.what, row.size, coloured(row.verdict), row.seconds) for row in rows]
    if verbose:
        console.print(table("all checks", ("part", "what was checked", "size", "verdict", "seconds"), cells))
    console.print(summary_table(rows))
    console.print(f"{devices.text}; etcd {etcd.version}; TLC {tools.get('TLC')}")
    for row in rows:
        if row.verdict != HOLDS:
            console.print(f"{row.verdict}: {row.part}, {row.what}: {row.detail}")
    boundary = {**dict(BOUNDARY), "not checked": f"{devices.not_checked}; {NOT_CHECKED_EVER}"}
    if left_out:
        boundary["not checked"] += f"; whole jobs, and random jobs on {' and '.join(left_out)}: {no_network}"
    if not CAN_PROVE:
        boundary["proved"] = "not checked: z3-solver is not installed"
    for word, meaning in boundary.items():
        console.print(Text.assemble((f"{word}: ", "bold"), meaning))
    good = bool(rows) and all(row.verdict == HOLDS for row in rows)
    summary = f"{sum(row.verdict == HOLDS for row in rows)} of {len(rows)} hold, {time.monotonic() - started:.0f} s"
    console.print(Text(summary, "bold green" if good else "bold red"))
    if html_file:
        write_text(html_file, page(rows, boundary, {**tools, "devices": devices.text}, seen), "the page")
    checks = [asdict(row) for row in rows]
    write_json(
        json_file, {"holds": good, "tools": tools, "checks": checks, "boundary": boundary, "devices": devices.text}
    )
    return 0 if good else 1


def _check_all(live: Mapping[str, Part], torchrun: Part, timeout_s: float, console: Console) -> Checked:
    """Run the parts side by side, each in a process of its own, and join their results.

    The longest parts start first, so that no processor is idle at the end. Live jobs mostly wait, so they run beside
    one computing part for each processor.
    """
    manifest = load_manifest()
    quick = [config for config in manifest if config.time == "quick"]
    biting = [config for config in manifest if config.time == "full" and config.expected.verdict == "violated"]
    parts: dict[str, Part] = {**live, "TLC": partial(check_tla, quick), **_proofs(), "torchrun": torchrun}
    # The counterexamples that the page shows cannot be sent between processes.
    found = {"model": check_model([it for it in (*quick, *biting) if not spaces.left_to_tlc(it)])}
    console.print("checked: model")
    names, at_once = list(parts), len(live) + (os.cpu_count() or 1)
    completed = run_as_completed(run_part, parts.values(), timeout_s, at_once)
    with spinners(console) as progress, closing(completed):
        task = progress.add_task(f"checking {len(parts)} more parts")
        for index, result in completed:
            name = names[index]
            if isinstance(result, tuple):
                raise UnusableError(*result)
            found[name] = result if isinstance(result, Checked) else _failed_part(name, result)
            console.print(f"{'checked' if isinstance(result, Checked) else HARNESS_FAILED}: {name}")
            left = ", ".join(it for it in names if it not in found)
            progress.update(task, description=f"still to check: {left}")
    return join([found[name] for name in ("model", *names)])


def _failed_part(name: str, error: NoResultError) -> Checked:
    """Return the row that stands in for all rows of a part. A part's name begins with the kind of its rows."""
    kind, *words = name.split()
    subject = _subject_of_backend(words[-1]) if kind == "live" else ""
    detail = f"its process gave no result ({error.where}); {error.todo}"
    return Checked([Row(kind, f"the part {name!r}", "", HARNESS_FAILED, detail=detail, subject=subject)])


def _proofs() -> dict[str, Part]:
    if not CAN_PROVE:
        return {}
    from rallypoint.tla.tools.proof import PROOFS

    return {f"proof of {module}": partial(check_proof, name) for name, module in PROOFS.items()}


def _subject_of_backend(backend: str) -> str:
    modules = {"c10d": "Dynamic", "etcd-v2": "Dynamic", "etcd3": "Rendezvous3"}
    return of_module(modules.get(backend.removeprefix("rallypoint-"), "Rendezvous")).title


def _devices(kind: str, nproc: int | None) -> Devices:
    """Raises UnusableError where there are not so many, click.UsageError for a number without NPUs."""
    if kind == "cpu":
        if nproc is not None:
            raise click.UsageError("--nproc is the number of NPUs: add --device npu, or leave it out")
        return Devices(kind, "gloo", WORKERS, "devices: CPU, gloo", "NPU devices (see --device)", dict(os.environ))
    from rallypoint.npu.cann import find_cann

    cann = find_cann(nproc or WORKERS)
    left = "real NPUs: memory, streams, speed and HCCL's own network" if cann.emulated else "more NPUs than these"
    return Devices(kind, "hccl", nproc or WORKERS, cann.text, left, dict(cann.environment))


def _check_torchrun(devices: Devices, no_network: str) -> Checked:
    environment = {**devices.environment, **({"TORCH_DEVICE_BACKEND_AUTOLOAD": "1"} if devices.kind == "npu" else {})}
    seconds = TORCHRUN[devices.kind]
    play = partial(run_job, timeout=seconds, device=devices.kind, environment=environment)

    def row(backend: str, endpoint: str) -> Row:
        what = f"two agents join with --rdzv-backend={backend}, all-reduce with {devices.collectives}"
        with checking(_subject_of_backend(backend), "torchrun", what, "2 agents, 2 workers") as found:
            # One job is enough to show that agents work as new programs, each of which has to import torch.
            forked = devices.kind == "cpu" and backend != "rallypoint-etcd3"
            found.detail = play(backend, endpoint, f"check-{backend}", forked=forked)
        return found

    rows = [] if no_network else [network.isolated(2 * seconds)(row)("rallypoint-c10d", "127.0.0.1:29400")]
    upstream = ("etcd", "etcd-v2") if devices.kind == "npu" else ()  # their figures on NPUs are a matter of record
    with EtcdServer() as server:
        for backend in ("rallypoint", "rallypoint-etcd3", "rallypoint-etcd-v2", *upstream):
            rows.append(row(backend, server.get_endpoint()))
    return Checked(rows)


def _check_live(name: str, examples: int, whole_jobs: int, seed: int, devices: Devices) -> Checked:
    """Play whole torchrun jobs and random jobs on one backend. Both need torch, which one process imports once."""
    rows = []
    if whole_jobs:
        jobs = search_jobs(whole_jobs, seed, Setting(), name)
        what = f"{name}: whole jobs have agreed ranks, right restart counts and right exit codes"
        rows.append(Row("live", what, jobs.size, jobs.verdict, jobs.seconds, jobs.failure, JOB.title))
    space = JobSpace(name, most=devices.members)
    result = run_machine(sample_profile(examples), space, seed, devices.kind, devices.environment)
    counts = result.counts
    size = (
        f"{counts['examples']} jobs, {counts['processes']} processes, {counts['kills']} killed, "
        f"{', '.join(f'{counts[fault]} {fault}' for fault in ('replies lost', 'cuts', 'stops', 'restarts'))}, "
        f"{counts['groups']} {devices.collectives} groups, {counts['requests replayed']:,} requests"
    )
    what = f"{name}: ranks unique, worlds consistent, jobs heal, each request as the model and TLC say"
    row = Row("live", what, size, result.verdict, result.seconds, result.failure or "", _subject_of_backend(name))
    return Checked([row, *rows], Seen(runs=result.runs, kinds=Counter(result.coverage.kinds)))
