"""The parts of ``rallypoint check``, which ``--only`` chooses from.

To add a part, write a function that yields its tasks and enter it in ``PARTS``, here or in ``cli/agent/check``. A new
kind of row also needs a line in ``rows.KINDS``.
"""

from __future__ import annotations

import importlib.util
import math
from collections.abc import Callable, Iterator, Sequence
from functools import partial

from rallypoint.cli.check.formal import check_model, check_tla, is_refinement
from rallypoint.cli.check.proof_cache import prove_unless_unchanged
from rallypoint.cli.check.rows import Checked, Row
from rallypoint.cli.check.stateful import check_machine, validate_machine
from rallypoint.cli.check.tasks import (
    Options,
    Part,
    Priority,
    Task,
    find_etcd_and_tlc_versions,
    find_etcd_version,
    find_tlc_versions,
    not_checked,
    subject_of_backend,
)
from rallypoint.cli.shared import spaces
from rallypoint.layers import additions
from rallypoint.spec.protocols import MODELLED, of_module
from rallypoint.testing.handlers.machines import MACHINES, MACHINES_FOR_TLC
from rallypoint.testing.processes import network
from rallypoint.tla.tools.manifest import Config, load_manifest

CAN_PROVE = importlib.util.find_spec("z3") is not None
SHORT_PROOFS = ("meeting", "etcd3")
_ADDITIONS = additions("cli", "check.parts")


def _plan_live(options: Options) -> Iterator[Task | Row]:
    for layer in _ADDITIONS:
        yield from layer.plan_live(options)
    no_network = network.why_unavailable()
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


PARTS: dict[str, Part] = {
    "model": Part(_plan_model),
    "live": Part(_plan_live, find_etcd_and_tlc_versions, uses_devices=True),
    "stateful": Part(_plan_stateful, find_etcd_version, uses_devices=True),
    "tlc": Part(_plan_tlc, find_tlc_versions),
    **{name: part for layer in _ADDITIONS for name, part in layer.PARTS.items()},
    "proof": Part(_plan_proofs, find_tlc_versions),
}
