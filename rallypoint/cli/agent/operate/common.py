"""The options, the output and the exit code that ``drain``, ``restart`` and ``stop`` share."""

from __future__ import annotations

from contextlib import closing
from typing import Any

import click

from rallypoint.cli.agent.operate.delivery import Delivery
from rallypoint.cli.agent.status.command import read_report
from rallypoint.cli.agent.status.report import JobInspector
from rallypoint.cli.shared.inspector import find_local_endpoint, inspector_options, only_run_id
from rallypoint.cli.shared.options import Command as Callback
from rallypoint.cli.shared.options import number_option
from rallypoint.cli.shared.progress import activity
from rallypoint.model.agent.job.commands import Command, Verdict
from rallypoint.model.text import printable

EXIT_CODES = (
    "The exit code is 0 when the command has taken effect. It is 1 if the job refuses the command or the time runs "
    "out, and 2 if the server cannot be used or has no such run. One line on stderr then says why."
)


def job_options(callback: Callback) -> Callback:
    run_id = click.option("--run-id", help="The job's --rdzv-id. It is not needed if there is only one run.")
    about = "How many seconds to wait for the effect. Up to half of them go to a checkpoint under way."
    timeout = number_option("--timeout", 1, 10**6, about, default=300)
    return inspector_options(run_id(timeout(callback)), is_endpoint_required=False)


def deliver(command: Command, run_id: str | None, endpoint: str | None, **options: Any) -> int:
    with closing(JobInspector(endpoint or find_local_endpoint(run_id, **options), **options)) as inspector:
        run_id = only_run_id(inspector, f"nothing to {command.kind}") if run_id is None else run_id
        delivery = Delivery(inspector.runs_of(run_id, read_report(inspector, run_id)), run_id, command)
        with activity("reading the job") as show:
            step = delivery.run(lambda text: show(f"waiting: {printable(text)}"))
    if warning := step.progress.warning:
        click.echo(printable(f"rallypoint: {command.kind} of run '{run_id}': {warning}"), err=True)
    if step.verdict is Verdict.DONE:
        click.echo(printable(step.text))
        return 0
    why = step.text
    if step.verdict is Verdict.WAIT:
        why = f"still waiting after {command.timeout_s:g} s: {why}. `rallypoint status` shows what becomes of the job"
    click.echo(printable(f"rallypoint: {command.kind} of run '{run_id}': {why}"), err=True)
    return 1
