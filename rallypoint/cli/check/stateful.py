"""The checks that run the hypothesis state machine on a real store."""

from __future__ import annotations

from rallypoint.cli.check.devices import Devices
from rallypoint.cli.check.rows import Checked, Seen, checking
from rallypoint.cli.check.tasks import subject_of_backend
from rallypoint.spec.protocols import REGISTER
from rallypoint.testing.cluster import ClusterError, NodeKind
from rallypoint.testing.handlers.machine import RendezvousMachine
from rallypoint.testing.handlers.machine_runner import find_violation, run_machine
from rallypoint.testing.handlers.machines import MACHINES, MACHINES_FOR_TLC
from rallypoint.testing.handlers.tried import find_rules_without_effect
from rallypoint.testing.results import Result, Violation, describe_count
from rallypoint.testing.validation import count_steps, validate_requests

COUNTS = ("examples", "processes", "departures", "kills", "stops", "replies lost", "restarts", "events validated")


def check_machine(name: str, examples: int, seed: int, devices: Devices) -> Checked:
    what = f"{name}: in hypothesis's state machine, ranks are unique, world sizes agree, and the code follows the model"
    return check_examples(MACHINES[name], what, examples, seed, devices, uses_tlc=False)


def validate_machine(backend: str, examples: int, seed: int, devices: Devices) -> Checked:
    what = f"{backend}: ranks unique, worlds consistent, jobs heal, each request as the model and TLC say"
    return check_examples(MACHINES_FOR_TLC[backend], what, examples, seed, devices, uses_tlc=True)


def check_examples(
    machine: type[RendezvousMachine],
    what: str,
    examples: int,
    seed: int,
    devices: Devices,
    endpoint: str = "",
    *,
    uses_tlc: bool,
) -> Checked:
    """Run real examples of a machine, and return their row.

    If the machine fails, the row's detail ends with the smallest example that hypothesis has found.
    """
    subject = subject_of_backend(machine.backend) if machine.kind is NodeKind.HANDLER else REGISTER.title
    total = Result()
    with checking(subject, "live", what) as row:
        try:
            results = run_machine(machine, examples, seed, devices.kind, devices.environment, endpoint)
        except Exception as error:
            violation, example = find_violation(error), getattr(error, "__notes__", ())
            if violation is None or not (example or isinstance(violation, Violation)):
                raise
            row.detail = "\n".join([str(violation), *example])
        else:
            total = sum(results, total)
            if uses_tlc:
                validate_requests([total])
            if total.failure and not total.violations:
                raise ClusterError(total.failure)
            if idle := find_rules_without_effect(results, devices.members):
                raise ClusterError(f"these rules have had no effect: {', '.join(idle)}")
            sizes = [describe_count(total.counts[count], count) for count in COUNTS if total.counts[count]]
            row.size = ", ".join([*sizes, describe_count(total.counts["groups"], f"{devices.collectives} groups")])
            row.detail = total.failure
    runs = total.replayed_runs if uses_tlc else []
    return Checked([row], Seen(runs=runs, kinds=count_steps(runs)))
