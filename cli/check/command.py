"""``rallypoint check``: the model, the TLA+ specification, torchrun jobs and the live property run, in one table."""

from __future__ import annotations

import functools
import importlib.util
import os
import time
from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from dataclasses import asdict, dataclass
from itertools import chain, islice
from pathlib import Path

import click
from rallypoint.cli.check.report import Row, Seen, page
from rallypoint.cli.check.summary import MEETING, summary_table
from rallypoint.cli.shared import spaces
from rallypoint.cli.shared.console import coloured, spinners, table, wide_console
from rallypoint.cli.shared.options import file_option, json_option, number_option, write_json, write_text
from rallypoint.impl.etcd_server import EtcdServer, find_etcd
from rallypoint.live import network
from rallypoint.live.jobs.search import search_all_backends
from rallypoint.live.machine.backend import backends
from rallypoint.live.machine.draw import WORKERS, JobSpace
from rallypoint.live.machine.run import LONGEST, run_machine, sample_profile
from rallypoint.live.shares import run_in_processes
from rallypoint.live.torchrun_job import run_job
from rallypoint.live.verdicts import HARNESS_FAILED, HOLDS, NOT_CHECKED, VIOLATED
from rallypoint.model.errors import UnusableError
from rallypoint.spec.protocols import JOB, of_module
from rallypoint.tla.tools.graph import Graph, compare
from rallypoint.tla.tools.manifest import Config, load_manifest
from rallypoint.tla.tools.tlc import state_graphs
from rallypoint.tla.tools.toolchain import find_jar, find_java
from rich.text import Text

TORCHRUN = {"cpu": 240.0, "npu": 480.0}  # seconds for one job on a busy machine; torch_npu is imported in each process
PROOF_TIMEOUT_S = 3600.0  # only against a process that hangs: z3 itself is limited by a count of its steps
LARGEST_GRAPH = 50_000  # states; beyond, counts and depth are compared, not graphs

BOUNDARY = (
    (
        "proved",
        "for any number of our nodes and of faults, the TLA+ specification of each protocol gives unique and dense "
        "ranks and one world size within the bounds; so does tla/Meeting.tla. This trusts SANY, z3 and our translator",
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


Progressing = Callable[[str], None]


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
    manifest = load_manifest()
    quick = [config for config in manifest if config.time == "quick"]
    biting = [config for config in manifest if config.time == "full" and config.expected.verdict == "violated"]
    seen, no_network = Seen(), network.why_unavailable()
    left_out = [name for name, backend in backends().items() if backend.listens and no_network]
    started, rows = time.monotonic(), list[Row]()
    with spinners(console) as progress, ExitStack() as stack:
        task = progress.add_task("starting")

        def tell(text: str) -> None:
            progress.update(task, description=text)

        proofs = stack.enter_context(closing(_proofs(tell)))
        for row in chain(
            islice(proofs, 1),  # The others go on beside the model and TLC.
            _model([it for it in (*quick, *biting) if not spaces.left_to_tlc(it)], seen, tell),
            _tla(quick, tools, tell),
            proofs,
            _torchrun(devices, no_network, tell),
            _live([name for name in backends() if name not in left_out], examples, seed, devices, seen, tell),
            () if no_network else _whole_jobs(max(2, examples // 5), seed, tell),
        ):
            if row.part != "TLC = model" and all(row.part != earlier.part for earlier in rows):
                console.print(f"checking: {row.part}")
            rows.append(row)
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


@contextmanager
def _checking(subject: str, part: str, what: str, size: str = "") -> Iterator[Row]:
    """A row, which is violated if it is given a detail; what goes wrong with the check itself is "harness failed"."""
    row, started = Row(part, what, size, NOT_CHECKED, subject=subject), time.monotonic()
    try:
        yield row
        row.verdict = VIOLATED if row.detail else HOLDS
    except (click.ClickException, UnusableError):
        raise
    except Exception as error:
        row.size, row.verdict, row.detail = "", HARNESS_FAILED, f"{type(error).__name__}: {error}"
    row.seconds = time.monotonic() - started


def _subject(config: Config) -> str:
    return of_module(config.module).title


def _subject_of_backend(backend: str) -> str:
    modules = {"c10d": "Dynamic", "etcd-v2": "Dynamic", "etcd3": "Rendezvous3"}
    return of_module(modules.get(backend.removeprefix("rallypoint-"), "Rendezvous")).title


def _claim(config: Config) -> str:
    """What the manifest says about a configuration, both ways."""
    want = config.expected
    if want.verdict == "violated":
        steps = "" if want.steps is None else f", in {want.steps} steps"
        return f"{config.name}: {want.property} is violated{steps}, as it must be"
    invariants = [f"{len(config.invariants)} invariants"] if config.invariants else []
    return f"{config.name}: {', '.join((*invariants, *config.properties))}"


def _proofs(tell: Progressing) -> Generator[Row, None, None]:
    """All proofs start at once, each in a process of its own. Meeting's two rows come first, within seconds."""
    if CAN_PROVE:
        from rallypoint.tla.tools.proof import PROOFS

        tell("proof: starting z3")
        for rows in run_in_processes(_proof_rows, PROOFS, PROOF_TIMEOUT_S):
            yield from rows


def _proof_rows(name: str) -> list[Row]:
    from rallypoint.tla.tools import proof

    started, module = time.monotonic(), proof.load(name)
    subject = MEETING if name == "meeting" else of_module(proof.PROOFS[name]).title
    obligations = list(proof.prove(module))
    what = f"{proof.PROOFS[name]} keeps its promises in every step: {', '.join(proof.promises(module))}"
    detail = "; ".join(dict.fromkeys(one.summary for one in obligations if one.verdict != HOLDS))
    detail += f"; `rallypoint prove {name}` tells more" if detail else ""
    verdict, seconds = proof.overall_verdict(obligations), time.monotonic() - started
    rows = [Row("proof", what, "any number of nodes", verdict, seconds, detail, subject)]
    if name == "meeting":
        what = "Meeting without any one of its conditions breaks one, as it must"
        with _checking(MEETING, "proof", what, "2 or 3 nodes") as row:
            row.detail = "; ".join(finding.what for finding in proof.needed() if not finding.good)
        rows.append(row)
    return rows


def _model(manifest: list[Config], seen: Seen, tell: Progressing) -> Iterator[Row]:
    for config in manifest:
        tell(f"model: {config.name}")
        with _checking(_subject(config), "model", _claim(config)) as row:
            found = spaces.explore(config)
            seen.spaces.append(found)
            row.size, row.detail = f"{found.states:,} states, {found.edges:,} edges", "; ".join(found.surprises())
        yield row


def _tla(manifest: list[Config], tools: dict[str, str], tell: Progressing) -> Iterator[Row]:
    """TLC on every configuration, two at a time, and the comparison of the graphs where the whole graph is there."""
    tell("TLC: starting Java")
    for index, result, graph in state_graphs([config.job() for config in manifest], min(2, os.cpu_count() or 1)):
        config = manifest[index]
        tell(f"TLC: {config.name} is done")
        tools["TLC"] = result.version
        odd = config.surprises(result)
        verdict = HARNESS_FAILED if result.verdict == HARNESS_FAILED else VIOLATED if odd else HOLDS
        size = f"{result.states:,} states, {result.edges:,} edges"
        yield Row("TLC", _claim(config), size, verdict, result.seconds, "; ".join(odd), _subject(config))
        of_model = config.expected.verdict == HOLDS and not spaces.left_to_tlc(config)
        if of_model and (config.counts.states or 0) <= LARGEST_GRAPH:
            yield _compared(config, graph)


def _compared(config: Config, graph: Graph | None) -> Row:
    what = f"{config.name}: the same graph as the model"
    if graph is None:
        return Row("TLC = model", what, "", NOT_CHECKED, detail="TLC gave no complete graph", subject=_subject(config))
    with _checking(
        _subject(config), "TLC = model", what, f"{len(graph.states):,} states, {graph.edges.total():,} edges"
    ) as row:
        row.detail = compare(graph, spaces.graph(config))
    return row


def _devices(kind: str, nproc: int | None) -> Devices:
    """Raises UnusableError where there are not so many, click.UsageError for a number without NPUs."""
    if kind == "cpu":
        if nproc is not None:
            raise click.UsageError("--nproc is the number of NPUs: add --device npu, or leave it out")
        return Devices(kind, "gloo", WORKERS, "devices: CPU, gloo", "NPU devices (see --device)", os.environ)
    from rallypoint.npu.cann import find_cann

    cann = find_cann(nproc or WORKERS)
    left = "real NPUs: memory, streams, speed and HCCL's own network" if cann.emulated else "more NPUs than these"
    return Devices(kind, "hccl", nproc or WORKERS, cann.text, left, cann.environment)


def _torchrun(devices: Devices, no_network: str, tell: Progressing) -> Iterator[Row]:
    environment = {**devices.environment, **({"TORCH_DEVICE_BACKEND_AUTOLOAD": "1"} if devices.kind == "npu" else {})}
    seconds = TORCHRUN[devices.kind]

    def row(backend: str, endpoint: str) -> Row:
        what = f"two agents join with --rdzv-backend={backend}, all-reduce with {devices.collectives}"
        with _checking(_subject_of_backend(backend), "torchrun", what, "2 agents, 2 workers") as found:
            found.detail = run_job(
                backend, endpoint, f"check-{backend}", timeout=seconds, device=devices.kind, environment=environment
            )
        return found

    tell("torchrun: two agents on each backend")
    if not no_network:
        yield network.isolated(2 * seconds)(row)("rallypoint-c10d", "127.0.0.1:29400")
    upstream = ("etcd", "etcd-v2") if devices.kind == "npu" else ()  # their figures on NPUs are a matter of record
    with EtcdServer() as server:
        for backend in ("rallypoint", "rallypoint-etcd3", "rallypoint-etcd-v2", *upstream):
            yield row(backend, server.get_endpoint())


def _live(names: list[str], examples: int, seed: int, devices: Devices, seen: Seen, tell: Progressing) -> Iterator[Row]:
    """All these backends at once: their jobs mostly wait."""
    tell(f"live: {examples} jobs on each of {len(names)} backends")
    environment = dict(devices.environment)
    play = functools.partial(
        run_machine, sample_profile(examples), seed=seed, device=devices.kind, environment=environment
    )
    jobs = [JobSpace(name, most=devices.members) for name in names]
    for name, result in zip(names, run_in_processes(play, jobs, LONGEST + 60 * examples), strict=True):
        seen.runs += result.runs
        seen.kinds.update(result.coverage.kinds)
        counts = result.counts
        size = (
            f"{counts['examples']} jobs, {counts['processes']} processes, {counts['kills']} killed, "
            f"{', '.join(f'{counts[fault]} {fault}' for fault in ('replies lost', 'cuts', 'stops', 'restarts'))}, "
            f"{counts['groups']} {devices.collectives} groups, {counts['requests replayed']:,} requests"
        )
        what = f"{name}: ranks unique, worlds consistent, jobs heal, each request as the model and TLC say"
        yield Row("live", what, size, result.verdict, result.seconds, result.failure or "", _subject_of_backend(name))


def _whole_jobs(examples: int, seed: int, tell: Progressing) -> Iterator[Row]:
    tell(f"live: {examples} whole torchrun jobs on each backend")
    for backend, result in search_all_backends(examples, seed).items():
        what = f"{backend}: whole jobs have agreed ranks, right restart counts and right exit codes"
        yield Row("live", what, result.size, result.verdict, result.seconds, result.failure, JOB.title)
