"""The part of ``rallypoint check`` that runs the hypothesis state machine on a real etcd."""

from __future__ import annotations

from rallypoint.cli.check.devices import Devices
from rallypoint.cli.check.live import subject_of_backend
from rallypoint.cli.check.rows import Checked, checking
from rallypoint.spec.protocols import REGISTER
from rallypoint.testing.cluster import ClusterError, NodeKind
from rallypoint.testing.handlers.machine import MACHINES
from rallypoint.testing.handlers.machine_runner import find_rules_without_effect, find_violation, run_machine
from rallypoint.testing.results import Result, Violation, describe_count

COUNTS = ("examples", "processes", "departures", "kills", "stops", "replies lost", "restarts")


def check_machine(name: str, examples: int, seed: int, devices: Devices) -> Checked:
    """Run one of hypothesis's state machines, and return its row.

    If the machine fails, the row's detail ends with the smallest example that hypothesis has found.
    """
    machine = MACHINES[name]
    is_handler = machine.kind is NodeKind.HANDLER
    subject = subject_of_backend(machine.backend) if is_handler else REGISTER.title
    what = f"{name}: in hypothesis's state machine, ranks are unique, world sizes agree, and the code follows the model"
    with checking(subject, "live", what) as row:
        try:
            results = run_machine(machine, examples, seed, devices.kind, devices.environment)
        except Exception as error:
            violation, example = find_violation(error), getattr(error, "__notes__", ())
            if violation is None or not (example or isinstance(violation, Violation)):
                raise
            row.detail = "\n".join([str(violation), *example])
        else:
            if idle := find_rules_without_effect(results, devices.members):
                raise ClusterError(f"these rules have had no effect: {', '.join(idle)}")
            counts = sum(results, Result()).counts
            sizes = [describe_count(counts[count], count) for count in COUNTS]
            row.size = ", ".join([*sizes, describe_count(counts["groups"], f"{devices.collectives} groups")])
    return Checked([row])
