"""``rallypoint restart``: starts the workers of a running job anew."""

from __future__ import annotations

from typing import Any

import click

from rallypoint.cli.agent.operate.common import EXIT_CODES, deliver, job_options
from rallypoint.model.agent.job.commands import Command
from rallypoint.model.agent.job.record import RESTART


@click.command("restart", epilog=EXIT_CODES)
@job_options
def command(timeout: int, **options: Any) -> int:
    """Start all workers of a running job anew, with the code that is on the nodes now.

    All workers get SIGTERM, so that they can save, and no restart is used up.
    With keep_workers, this discards the state that they do not save.
    """
    return deliver(Command(RESTART, timeout), **options)
