"""The parts of ``rallypoint check``, which ``--only`` chooses from.

To add a part, write a function that yields its tasks and enter it in ``PARTS``. A new kind of row also needs a line in
``rows.KINDS``.
"""

from __future__ import annotations

import importlib.util
import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import IntEnum, auto
from functools import partial

from rallypoint.cli.check.devices import Devices
from rallypoint.cli.check.formal import check_model, check_tla, is_refinement
from rallypoint.cli.check.live import check_torchrun, check_whole_jobs, subject_of_backend
from rallypoint.cli.check.proof_cache import prove_unless_unchanged
from rallypoint.cli.check.rows import Checked, Row
from rallypoint.cli.check.simulation import check_simulation
from rallypoint.cli.check.stateful import check_machine, validate_machine
from rallypoint.cli.shared import spaces
from rallypoint.impl.etcd_server import find_etcd
from rallypoint.model.verdicts import NOT_CHECKED
from rallypoint.spec.protocols import JOB, MODELLED, of_module
from rallypoint.testing.handlers.machines import MACHINES, MACHINES_FOR_TLC
from rallypoint.testing.handlers.registry import PROTOCOLS
from rallypoint.testing.processes import network
from rallypoint.tla.tools.manifest import Config, load_manifest
from rallypoint.tla.tools.toolchain import find_jar, find_java

CAN_PROVE = importlib.util.find_spec("z3") is not None
SHORT_PROOFS = ("meeting", "etcd3")


@dataclass(frozen=True, slots=True)
class Options:
    """What the user has asked for on the command line."""

    examples: int
    seed: int
    devices: Devices

    @property
    def machine_examples(self) -> int:
        return max(1, self.examples // 10)


class Priority(IntEnum):
    """Tasks start in this order.

    The etcd rendezvous comes first, because the project is its reference. Short tasks come last, so that no processor
    is idle for long at the end. Tasks of the kind "live" mostly wait, so they have a queue of their own.
    """

    ETCD_SPECIFICATION = auto()
    STATE_MACHINE = auto()
    LONG = auto()
    SHORT = auto()


@dataclass(frozen=True, slots=True)
class Task:
    """A piece of a part. It runs in a fork of the command, and its verdict is printed as soon as it ends."""

    name: str
    run: Callable[[], Checked]
    kind: str
    """The kind of the row that stands in for its results if its process dies."""
    subject: str = ""
    """The protocol that it is about, or "" if there are several."""
    priority: Priority = Priority.SHORT


@dataclass(frozen=True, slots=True)
class Part:
    """What one name of ``--only`` stands for."""

    plan: Callable[[Options], Iterable[Task | Row]]
    """Yields the tasks, and a "not checked" row for each thing that this machine cannot run."""
    find_tools: Callable[[], dict[str, str]] = dict
    """Returns the versions of the programs that the part needs. Raises UnusableError if one is missing."""
    uses_devices: bool = False


def not_checked(kind: str, what: str, reason: str, subject: str = "") -> Row:
    """Return the row of a check that cannot run on this machine."""
    return Row(kind, what, "", NOT_CHECKED, detail=reason, subject=subject)


def _plan_live(options: Options) -> Iterator[Task | Row]:
    if no_network := network.why_unavailable():
        yield not_checked("live", "whole torchrun jobs", no_network, JOB.title)
    else:
        run = partial(check_whole_jobs, list(PROTOCOLS), max(2, options.examples // 5), options.seed, options.devices)
        yield Task("live jobs", run, "live", priority=Priority.LONG)
    for name, machine in MACHINES_FOR_TLC.items():
        if machine.needs_own_network() and no_network:
            yield not_checked("live", f"live jobs on {name}", no_network, subject_of_backend(name))
        else:
            examples = max(1, options.machine_examples // 2)  # The part "stateful" applies the same rules.
            run = partial(validate_machine, name, examples, options.seed, options.devices)
            yield Task(f"state machine and TLC, {name}", run, "live", priority=Priority.LONG)


def _plan_stateful(options: Options) -> Iterator[Task]:
    for name in MACHINES:
        run = partial(check_machine, name, options.machine_examples, options.seed, options.devices)
        yield Task(f"state machine on real etcd, {name}", run, "live", priority=Priority.STATE_MACHINE)


def _plan_simulation(options: Options) -> Iterator[Task]:
    for backends_of_task in (("rallypoint-c10d", "rallypoint-etcd-v2"), ("rallypoint-etcd3", "rallypoint-etcd")):
        run = partial(check_simulation, backends_of_task, options.examples, options.seed)
        name = f"simulated jobs on {' and '.join(backends_of_task)}"
        yield Task(name, run, "simulation", JOB.title, Priority.LONG)


def is_left_to_model(config: Config) -> bool:
    """Return whether the model's search, in place of TLC, is to find this configuration's expected violation.

    ``rallypoint tlc`` lets TLC find it, too.
    """
    return config.expected.verdict == "violated" and not spaces.left_to_tlc(config)


def _plan_for_each_protocol(
    name: str, check: Callable[[Sequence[Config]], Checked], kind: str, configs: Sequence[Config]
) -> Iterator[Task]:
    for protocol in MODELLED:
        if own := [config for config in configs if of_module(config.module) == protocol]:
            priority = Priority.ETCD_SPECIFICATION if protocol.name == "etcd" else Priority.SHORT
            yield Task(f"{name}, {protocol.title}", partial(check, own), kind, protocol.title, priority)


def _plan_tlc(options: Options) -> Iterator[Task]:
    configs = [config for config in load_manifest() if config.time == "quick" and not is_left_to_model(config)]
    yield from _plan_for_each_protocol("TLC with the model's graph", check_tla, "TLC", configs)


def _plan_proofs(options: Options) -> Iterator[Task | Row]:
    if not CAN_PROVE:
        yield not_checked("proof", "the proofs", "z3 is not installed; run `pip install z3-solver`")
        return
    try:
        from rallypoint.tla.tools.proof import PROOFS
    except ImportError as error:
        yield not_checked("proof", "the proofs", str(error))
        return
    for name, module in PROOFS.items():
        priority = Priority.SHORT if name in SHORT_PROOFS else Priority.LONG
        yield Task(f"proof of {module}", partial(prove_unless_unchanged, name), "proof", priority=priority)


def _plan_torchrun(options: Options) -> Iterator[Task | Row]:
    no_network = network.why_unavailable()
    if no_network:
        yield not_checked("torchrun", "a job on rallypoint-c10d", no_network, subject_of_backend("rallypoint-c10d"))
    yield Task("torchrun", partial(check_torchrun, options.devices, no_network), "torchrun", priority=Priority.LONG)


def _plan_model(options: Options) -> Iterator[Task]:
    """Yield the tasks that search the models.

    One search for each property shows that it can be violated. ``rallypoint explore`` runs all such searches.
    """
    manifest = [config for config in load_manifest() if not is_refinement(config)]
    # A configuration that the model cannot search gets a row, however long it would take.
    configs = [config for config in manifest if config.time == "quick" or spaces.left_to_tlc(config)]
    violated = [config for config in manifest if config.time == "full" and config.expected.verdict == "violated"]
    for config in sorted(violated, key=lambda config: config.expected.steps or math.inf):
        if (config.module, config.expected.property) not in {(it.module, it.expected.property) for it in configs}:
            configs.append(config)
    holding = [config for config in configs if config.expected.verdict != "violated"]
    yield from _plan_for_each_protocol("model", check_model, "model", holding)
    if others := [config for config in configs if config not in holding]:
        yield Task("searches that must find a violation", partial(check_model, others), "model")


def _find_tlc() -> dict[str, str]:
    return {"java": find_java().version, "jar": find_jar().sha256}


def _find_etcd() -> dict[str, str]:
    return {"etcd": find_etcd().version}


def _find_etcd_and_tlc() -> dict[str, str]:
    return {**_find_etcd(), **_find_tlc()}


PARTS = {
    "model": Part(_plan_model),
    "live": Part(_plan_live, _find_etcd_and_tlc, uses_devices=True),
    "stateful": Part(_plan_stateful, _find_etcd, uses_devices=True),
    "simulation": Part(_plan_simulation),
    "tlc": Part(_plan_tlc, _find_tlc),
    "torchrun": Part(_plan_torchrun, _find_etcd, uses_devices=True),
    "proof": Part(_plan_proofs, _find_tlc),
}
