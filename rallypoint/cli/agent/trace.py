"""What ``rallypoint trace`` does with the traces of agents."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click

from rallypoint.model.text import printable
from rallypoint.model.verdicts import NOT_CHECKED
from rallypoint.tla.tools.agent.trace_job import read_jobs, validate_jobs


class Decisions:
    """The agents' decisions in those of the paths that are folders."""

    def __init__(self, paths: Sequence[Path]) -> None:
        self._jobs = [job for folder in paths if folder.is_dir() for job in read_jobs(folder)]

    def judge(self, result: dict[str, Any], *, has_untraced_nodes: bool) -> list[str]:
        """Validate them against Job.tla, print what is found, and add it to the result for ``--json``.

        Return the verdict that counts for the exit code, if there is one.
        """
        if self._jobs and has_untraced_nodes:
            problem = "some nodes have no trace"
            click.echo(f"{NOT_CHECKED}: the agents' decisions against Job.tla, because {problem}")
            result["jobs"] = {"verdict": NOT_CHECKED, "checked": {}, "problems": [problem]}
        elif self._jobs and (found := validate_jobs(self._jobs)).checked["start"]:
            click.echo(f"{found.verdict}: the agents' decisions against Job.tla, {found.size}")
            for problem in found.problems:
                click.echo(printable(f"  {problem}"))
            result["jobs"] = {"verdict": found.verdict, "checked": found.checked, "problems": found.problems}
            return [found.verdict]
        return []
