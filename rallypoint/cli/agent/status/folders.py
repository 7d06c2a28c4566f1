"""``rallypoint status FOLDER``: shows the jobs whose agents have written their history there, as text or as JSON."""

from __future__ import annotations

import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click
from rich.console import Group
from rich.table import Table
from rich.text import Text

from rallypoint.agent.history.files import read_files
from rallypoint.agent.history.jobs import Job, Round, find_jobs
from rallypoint.cli.agent.status import wording
from rallypoint.cli.agent.status.page import draw_page
from rallypoint.cli.shared.console import columns, table, wide_console
from rallypoint.cli.shared.options import write_json, write_text
from rallypoint.cli.shared.report import clock
from rallypoint.model.errors import UnusableError
from rallypoint.model.text import list_names, printable

MAX_ROUNDS = 20
MAX_PROBLEMS = 5


def show_folders(
    folders: Sequence[Path], run_id: str | None, json_file: Path | None, html_file: Path | None, *, metrics: bool
) -> None:
    """Show the latest job in full, after a list of all if there are several. Raises UnusableError if there is none."""
    files, problems = read_files(folders)
    for problem in problems[:MAX_PROBLEMS]:
        click.echo(printable(problem), err=True)
    if len(problems) > MAX_PROBLEMS:
        click.echo(f"and {len(problems) - MAX_PROBLEMS} more files could not be read in full", err=True)
    found = find_jobs(files, time.time())
    jobs = _select(found, run_id, ", ".join(map(str, folders)))
    if metrics:
        from rallypoint.cli.agent.status.metrics import history_exposition

        click.echo(history_exposition(jobs), nl=False)
    else:
        if len(jobs) > 1:
            rows = [(job.run_id, job.job_id, clock(int(job.began)), job.ending or job.state) for job in jobs]
            click.echo("\n".join(columns([("run", "job", "began", "state"), *rows])))
            click.echo(f"{len(jobs)} jobs, of which the last one follows; --run-id takes the id of a run or a job\n")
        wide_console().print(_render_job(jobs[-1]))
    write_json(json_file, {"jobs": [_job_json(job) for job in jobs]})
    if html_file is not None:
        write_text(html_file, draw_page(jobs[-1], [job for job in found if job is not jobs[-1]]), "the page")


def _select(jobs: list[Job], run_id: str | None, where: str) -> list[Job]:
    if not jobs:
        raise UnusableError("no history", f"no line in {where} could be read", "check the agents' logs for a full disk")
    if chosen := [job for job in jobs if run_id in (None, job.run_id, job.job_id)]:
        return chosen
    known = list_names([f"'{name}'" for name in dict.fromkeys(job.run_id for job in reversed(jobs))])
    raise UnusableError(f"no run '{run_id}'", f"{where}: the ids here are {known}", "check --run-id")


def _render_job(job: Job) -> Group:
    facts = Table.grid(padding=(0, 2))
    facts.add_column(no_wrap=True)
    facts.add_column(overflow="fold")
    duration = wording.describe_duration(job.ended - job.began)
    facts.add_row("run", printable(f"{job.run_id} (job {job.job_id})"))
    facts.add_row("state", Text(printable(wording.describe_state_without_total(job)), "bold"))
    facts.add_row("time", f"{clock(int(job.began))} to {clock(int(job.ended))} ({duration})")
    facts.add_row("last progress", wording.describe_progress(job))
    facts.add_row("training", f"{wording.describe_share(job)} of that time")
    facts.add_row("time lost", wording.describe_time_lost(job.time_lost))
    if job.seconds_in("unseen"):
        facts.add_row("", Text(wording.UNSEEN, "dim"))
    if standstill_s := job.seconds_in("standstill"):
        facts.add_row("standstills", wording.describe_duration(standstill_s))
    if job.failures:
        facts.add_row("failures", wording.list_failed_hosts(job.failures))
    if departures := wording.list_departures(job):
        facts.add_row("departures", "\n".join(departures))
    if not job.rounds:
        return Group(facts)
    rows = [_round_row(job, round) for round in job.rounds[-MAX_ROUNDS:]]
    rounds = table("rounds", ("round", "began", "nodes", "cause", "time lost before it"), rows)
    if len(job.rounds) > MAX_ROUNDS:
        rounds.caption = f"and {len(job.rounds) - MAX_ROUNDS} earlier rounds (--json FILE has all)"
    return Group(facts, rounds)


def _round_row(job: Job, round: Round) -> tuple[object, ...]:
    members = wording.list_members(job, round)
    nodes = f"{round.size}: {list_names(members)}{', ...' * (len(members) < round.size)}"
    lost = (
        "" if round.lost is None else f"{wording.describe_time_lost(round.lost.total)} ({round.lost.describe_parts()})"
    )
    return (
        round.number,
        clock(int(round.started)),
        printable(nodes),
        printable(wording.describe_causes(job, round)),
        lost,
    )


def _job_json(job: Job) -> dict[str, Any]:
    """Return the job as JSON. Programs rely on these field names."""
    return {
        "run_id": job.run_id,
        "job_id": job.job_id,
        "state": job.state,
        "ending": job.ending or None,
        "text": wording.describe_state(job),
        "began": job.began,
        "ended": job.ended,
        "last_progress": job.last_progress,
        "standstill_s": job.seconds_in("standstill"),
        "training_share": job.training_share,
        "time_lost_s": job.time_lost.seconds,
        "is_time_lost_complete": job.time_lost.is_complete,
        "failures": [{"host": it.host, "kind": it.kind, "times": it.times} for it in job.failures],
        "rounds": [
            {
                "round": round.number,
                "started": round.started,
                "nodes": round.size,
                "members": wording.list_members(job, round),
                "restarts": round.restarts,
                "causes": round.causes,
                "lost": round.lost and {"total_s": round.lost.total.seconds, **round.lost._asdict()},
            }
            for round in job.rounds
        ],
    }
