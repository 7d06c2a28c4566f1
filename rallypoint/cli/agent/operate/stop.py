"""``rallypoint stop``: ends a running job."""

from __future__ import annotations

from typing import Any

import click

from rallypoint.cli.agent.operate.common import EXIT_CODES, deliver, job_options
from rallypoint.model.agent.job.commands import Command
from rallypoint.model.agent.job.record import STOP


@click.command("stop", epilog=EXIT_CODES)
@job_options
def command(timeout: int, **options: Any) -> int:
    """End a running job, with its standbys.

    All workers get SIGTERM, so that they can save. The agents exit with 1, or with their no_retry_exit_code.
    With keep_workers, this discards the state that they do not save.
    """
    return deliver(Command(STOP, timeout), **options)
