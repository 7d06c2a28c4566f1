"""``rallypoint live``: the live property tests of a profile, one part after the other."""

from __future__ import annotations

import functools
import time
from collections.abc import Mapping
from pathlib import Path

import click

from rallypoint.cli.check.devices import find_devices
from rallypoint.cli.check.stateful import check_examples
from rallypoint.cli.shared.console import table, wide_console
from rallypoint.cli.shared.live_parts import Choices, Part, Tell
from rallypoint.cli.shared.options import file_option, number_option
from rallypoint.cli.shared.progress import activity
from rallypoint.layers import additions
from rallypoint.model.errors import UnusableError
from rallypoint.model.text import printable
from rallypoint.model.verdicts import HOLDS, NOT_CHECKED, VIOLATED
from rallypoint.spec.sources import put_clone_on_path
from rallypoint.testing.handlers.machine import RendezvousMachine
from rallypoint.testing.handlers.machine_runner import find_violation, run_machine
from rallypoint.testing.handlers.machines import (
    MACHINES_FOR_TLC,
    C10dMachine,
    EtcdMachine,
    PyTorchDynamicMachine,
    PyTorchEtcdMachine,
)
from rallypoint.testing.processes import network
from rallypoint.testing.results import Violation, defect_of

EXAMPLES = {"ci": 2, "nightly": 15, "deep": 75}
"""The real examples of the state machine in each profile. One takes about a minute."""


def _machine_part(about: str, machine: type[RendezvousMachine], sizes: Mapping[str, int] = EXAMPLES) -> Part:
    can_share_etcd = not machine.needs_own_network() and machine.real_members == 1
    options = ("--examples", "--device", *["--endpoint"] * can_share_etcd)
    play = functools.partial(_run_machine, machine)
    return Part(f"{machine.backend}: {about}", sizes, play, machine.needs_own_network(), options)


def _run_machine(machine: type[RendezvousMachine], examples: int, choices: Choices, tell: Tell) -> str:
    arguments = choices.examples or examples, choices.seed, choices.devices or find_devices("cpu", None)
    checked = check_examples(machine, "", *arguments, choices.endpoint, uses_tlc=machine.pytorch_node_joins is None)
    if choices.coverage:
        from tools.walks.coverage import Coverage

        Coverage(kinds=checked.seen.kinds).add_to(choices.coverage)
    [row] = checked.rows
    tell(f"{row.verdict}, {row.size}\n{row.detail}".strip(", \n"))
    return row.verdict


def _pytorch_part(machine: type[RendezvousMachine]) -> Part:
    def find_defect(examples: int, choices: Choices, tell: Tell) -> str:
        try:
            run_machine(machine, examples, choices.seed, shrinks=False)
        except Exception as error:
            if not isinstance(violation := find_violation(error), Violation):
                raise
            tell(str(violation))
            return HOLDS if defect_of(violation) else VIOLATED
        tell("no defect has appeared")
        return VIOLATED

    about = f"PyTorch's {machine.backend.removeprefix('rallypoint-')} alone: a known defect must appear"
    return Part(about, dict.fromkeys(LONGER_PROFILES, 15), find_defect)


def _run_walks(profile: str, choices: Choices, tell: Tell) -> str:
    put_clone_on_path("rallypoint live walks")
    from tools.walks.profiles import play_profile

    return play_profile(profile, choices.seed, choices.coverage, tell)


def _run_mutants(*_: object) -> str:
    """Run the project's test of its own checks, which only a clone has."""
    put_clone_on_path("rallypoint live mutants")
    from tools.mutants.faults import FAULTS
    from tools.mutants.kills import play_faults

    return play_faults(list(FAULTS), wide_console())


PROFILES = ("ci", "nightly", "deep")
EVERY_FAULT = "the state machine, and TLC on its traces"
MIXED = "the state machine with PyTorch's nodes"
LONGER_PROFILES = {"nightly": 2, "deep": 15}
ETCD = MACHINES_FOR_TLC["rallypoint-etcd"]
PARTS: Mapping[str, Part] = {
    **{
        "ours" if machine is ETCD else name.removeprefix("rallypoint-"): _machine_part(EVERY_FAULT, machine)
        for name, machine in MACHINES_FOR_TLC.items()
    },
    **{name: part for layer in additions("cli", "live") for name, part in layer.PARTS.items()},
    "mixed": _machine_part(MIXED, EtcdMachine),
    "mixed-dynamic": _machine_part(MIXED, C10dMachine, LONGER_PROFILES),
    "cluster": _machine_part(
        "on an etcd of three members, whose leader is killed",
        type(ETCD.__name__, (ETCD,), {"real_members": 3}),
        LONGER_PROFILES,
    ),
    "upstream": _pytorch_part(PyTorchEtcdMachine),
    "upstream-dynamic": _pytorch_part(PyTorchDynamicMachine),
    "walks": Part("the model's own runs, step by step", {it: it for it in PROFILES}, _run_walks, is_own=True),
    "mutants": Part("the checks must catch each", {"ci": None}, _run_mutants, is_own=True),
}


@click.command("live")
@click.argument("parts", nargs=-1, metavar="[PART]...", type=click.Choice(list(PARTS)))
@click.option("--profile", type=click.Choice(PROFILES), default="ci", show_default=True, help="How many jobs to run.")
@click.option("--seed", default=1, show_default=True, help="The same seed gives the same jobs and walks.")
@file_option("--coverage", "coverage", "In a clone, add the model coverage to the table in this file.", read=True)
@click.option("--backend", "backend_names", multiple=True, help="Any backend of torchrun, or ft_launcher. Repeatable.")
@click.option(
    "--endpoint",
    default="",
    metavar="HOST:PORT",
    help="Use this running store. On etcd the jobs have a prefix of their own, and no fault touches the server.",
)
@number_option("--examples", 1, None, "Number of jobs for each backend, in place of the profile's.")
@click.option("--device", type=click.Choice(["cpu", "npu"]), help="Workers communicate by gloo, or by hccl.")
@number_option("--nproc", 1, 64, "Number of NPUs. No job has more workers.  [default: all]")
def command(
    parts: tuple[str, ...],
    profile: str,
    seed: int,
    coverage: Path | None,
    backend_names: tuple[str, ...] = (),
    endpoint: str = "",
    examples: int | None = None,
    device: str | None = None,
    nproc: int | None = None,
) -> int:
    """Run jobs on a real etcd or TCPStore with real processes, inject faults, and check the invariants.

    A PART is ours, etcd3, c10d, etcd-v2, jobs, mixed, mixed-dynamic, cluster, and in a clone walks or mutants.
    The default is all parts of the profile but the last two, or jobs alone with --backend, --endpoint, --examples or
    --device.
    Each part reports what it did, and fails if that was too little.
    The exit code is 0 if all parts hold, else 1. docs/verification/tests.md says how to reproduce a failure.
    """
    started = time.monotonic()
    devices = find_devices(device or "cpu", nproc)
    choices = Choices(seed, backend_names, endpoint, examples, devices if device else None, coverage)
    if choices.options and not parts:
        parts = ("jobs",)
    for name in parts:
        if refused := choices.options.difference(PARTS[name].options):
            able = ", ".join(other for other, part in PARTS.items() if min(refused) in part.options)
            raise click.UsageError(f"the part {name} does not take {min(refused)}; these do: {able}")
    if device:
        click.echo(devices.text)
    if coverage:
        put_clone_on_path("rallypoint live --coverage FILE")
        from tools.walks.coverage import Coverage

        Coverage.load(coverage)  # An invalid file is refused before the run.
    rows, verdicts = [], []
    for name, part in PARTS.items():
        if name in parts or (not parts and profile in part.sizes and not part.is_own):
            click.echo(f"{name}: {part.about}")
            if not parts and part.listens and (why := network.why_unavailable()):
                click.echo(f"  {NOT_CHECKED}: {why}")
                rows.append((name, part.about, 0, NOT_CHECKED))
                continue
            begun = time.monotonic()
            with activity(f"running the part {name}"):
                verdicts.append(_run_part(part, profile, choices))
            rows.append((name, part.about, round(time.monotonic() - begun), verdicts[-1]))
    wide_console().print(table("", ("part", "what was run", "seconds", "verdict"), rows))
    click.echo(f"{verdicts.count(HOLDS)} of {len(rows)} parts hold, {time.monotonic() - started:.0f} s")
    return int(any(verdict != HOLDS for verdict in verdicts))


def _run_part(part: Part, profile: str, choices: Choices) -> str:
    """Run a part, and return its verdict. If the profile lacks the part, it runs in its smallest size."""
    size = part.sizes.get(profile, next(iter(part.sizes.values())))
    try:
        return part.play(size, choices, lambda text: click.echo("  " + printable(text, "\n")))
    except UnusableError as error:
        click.echo(f"  {printable(str(error))}")
        return NOT_CHECKED
