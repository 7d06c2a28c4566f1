"""``rallypoint drain``: takes a host out of a running job."""

from __future__ import annotations

from typing import Any

import click

from rallypoint.cli.agent.operate.common import EXIT_CODES, deliver, job_options
from rallypoint.model.agent.job.commands import Command
from rallypoint.model.agent.job.record import DRAIN


@click.command("drain", epilog=EXIT_CODES)
@click.argument("host")
@click.option("--force", is_flag=True, help="Drain the host even if that may end the job or lose its state.")
@job_options
def command(host: str, force: bool, timeout: int, **options: Any) -> int:
    """Take the nodes on HOST out of a running job, and let the others go on.

    HOST is a name from the job's log or from `rallypoint status`. HOST[PID] is one of several agents on a host.
    All workers get SIGTERM, so that they can save, and no restart is used up. A standby leaves without disturbing them.
    With keep_workers, it waits until another node holds the state, and the workers finish their step instead.
    """
    return deliver(Command(DRAIN, timeout, host, force), **options)
