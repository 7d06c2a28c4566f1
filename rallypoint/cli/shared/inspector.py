"""Finds the runs at one endpoint, by asking each protocol that the server may serve."""

from __future__ import annotations

import difflib
import socket
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import closing, suppress
from typing import Any, TypeVar

import click

from rallypoint.cli.protocols.registry import run_text
from rallypoint.cli.shared.console import columns
from rallypoint.cli.shared.options import Command, access_options
from rallypoint.cli.shared.report import Report
from rallypoint.cli.shared.runs import ETCD, PATIENCE, TCPSTORE, Runs
from rallypoint.impl.etcd_options import OPTIONS, settings_of
from rallypoint.impl.transport.connections import NotConnectedError
from rallypoint.impl.transport.etcd_access import access_to
from rallypoint.impl.transport.etcd_keys import key_segment
from rallypoint.model.errors import Unavailable, UnusableError
from rallypoint.model.text import printable
from rallypoint.spec.protocols import PROTOCOLS

Answer = TypeVar("Answer")
_Report = TypeVar("_Report", bound=Report)
MAX_SUGGESTED_IDS = 10
LOCAL_ENDPOINTS = tuple(f"localhost:{server.port}" for server in (TCPSTORE, ETCD))


def inspector_options(command: Command, *, is_endpoint_required: bool = True) -> Command:
    """Add the options that ``RunInspector`` takes to a command."""
    about = "The job's --rdzv-endpoint: an etcd, or the node with the TCPStore."
    if not is_endpoint_required:
        about += f" By default, {' and '.join(LOCAL_ENDPOINTS)} are tried."
    endpoint = click.option("--endpoint", metavar="HOST:PORT[,...]", required=is_endpoint_required, help=about)
    default_prefix = OPTIONS["etcd_prefix"].default
    prefix = click.option("--prefix", default=default_prefix, show_default=True, help="The runs' etcd_prefix.")
    return endpoint(prefix(access_options(command)))


def find_local_endpoint(run_id: str | None, **options: Any) -> str:
    """Return the default endpoint on this machine that has a server. If both do, prefer one that has the run.

    Without a ``run_id``, any run counts. Raises UnusableError if neither has a server.
    """
    listening = [endpoint for endpoint in LOCAL_ENDPOINTS if _is_listening(endpoint)]
    if not listening:
        where = f"tried {' and '.join(LOCAL_ENDPOINTS)}"
        raise UnusableError("no rendezvous on this machine", where, "give the job's --rdzv-endpoint as --endpoint")
    for endpoint in listening[:-1]:
        with suppress(UnusableError), closing(RunInspector(endpoint, **options)) as inspector:
            if inspector.reports(leases=False) if run_id is None else inspector.report(run_id):
                return endpoint
    return listening[-1]


def _is_listening(endpoint: str) -> bool:
    host, _, port = endpoint.rpartition(":")
    try:
        socket.create_connection((host, int(port)), timeout=PATIENCE).close()
    except OSError:
        return False
    return True


class RunInspector:
    """Reads the runs at one endpoint. Raises UnusableError for bad options, and whenever the server cannot be used.

    After a read, ``refused`` says why the server has denied access to one of its protocols, if it has.
    """

    def __init__(self, endpoint: str, prefix: str | None, **options: Any) -> None:
        try:
            settings = settings_of({"etcd_prefix": prefix, **options})
            self.access = access_to(endpoint, settings["protocol"], settings)
            self._all: list[Runs] = [
                runs for protocol in PROTOCOLS for runs in run_text(protocol).live(self.access, settings)
            ]
        except ValueError as error:
            raise UnusableError("unusable options", str(error), "see --help") from error
        _, port = self.access.endpoints[0]
        self._all.sort(key=lambda runs: runs.SERVER.port != port)  # The kind of server that the port suggests is first.
        self.prefix: str = settings["etcd_prefix"]
        self.refused: UnusableError | None = None

    @property
    def first(self) -> Runs:
        """A protocol of the server that has answered. Before the first read, the port decides."""
        return self._all[0]

    @property
    def unseen(self) -> str:
        """A clause to append to a message if the server has denied access to some runs."""
        return f"; not all could be seen: {self.refused}" if self.refused else ""

    def show(self, rows: Sequence[Sequence[str]], summary: str) -> None:
        """Print a list of runs and a summary. The first row has the headings."""
        lines = columns(rows) if len(rows) > 1 else ()
        click.echo("\n".join([f"runs in {printable(self.first.place)}", *lines, summary + printable(self.unseen)]))

    def close(self) -> None:
        for runs in self._all:
            runs.close()

    def reports(self, *, leases: bool) -> Mapping[str, Report]:
        """Return the reports of all runs by id. With ``leases``, they include what takes further requests per run."""
        return self._read_all(lambda runs: runs.reports(leases=leases))

    def report(self, run_id: str) -> Report | None:
        """Return the report of one run, or None if there is no such run."""
        return self._read_one(run_id, lambda runs: runs.report(run_id))

    def _read_all(self, read: Callable[[Runs], Mapping[str, _Report]]) -> Mapping[str, _Report]:
        by_protocol = self.each(read).values()
        names = sorted({name for reports in by_protocol for name in reports})
        return {name: _liveliest(reports[name] for reports in by_protocol if name in reports) for name in names}

    def _read_one(self, run_id: str, read: Callable[[Runs], _Report | None]) -> _Report | None:
        try:
            key_segment(run_id)
        except ValueError as error:
            raise UnusableError("unusable options", f"--run-id: {error}", "give the --rdzv-id of the job") from error
        found = [report for report in self.each(read, run_id).values() if report]
        return _liveliest(found) if found else None

    def runs_of(self, run_id: str, report: Report) -> Runs:
        """Return the protocol of the run with this report. Runs of several protocols can have the same id."""
        found = self.each(lambda runs: runs.report(run_id), run_id)
        return max(found, key=lambda runs: (it := found[runs]) is not None and it.key == report.key)

    def each(self, ask: Callable[[Runs], Answer], run_id: str | None = None) -> dict[Runs, Answer]:
        """Call ``ask`` for each protocol that the server serves. The kinds of servers are tried until one answers."""
        errors = []
        for server in dict.fromkeys(runs.SERVER for runs in self._all):
            protocols = [runs for runs in self._all if server == runs.SERVER]
            try:
                return self._answers(protocols, ask, run_id)
            except Unavailable as error:
                errors.append(UnusableError(f"no answer from {server.name}", str(error), server.todo))
                is_kind_known = self._all == protocols
                if is_kind_known or isinstance(error.__cause__, NotConnectedError):
                    break
        raise errors[0]

    def _answers(self, protocols: list[Runs], ask: Callable[[Runs], Answer], run_id: str | None) -> dict[Runs, Answer]:
        """Ask the protocols of one kind of server. Once it has answered, the other kinds are never tried again."""
        answers = {}
        refusals: list[UnusableError] = []
        absences: list[UnusableError] = []
        for runs in protocols:
            try:
                runs.check(run_id)
                self._all = protocols
                answers[runs] = ask(runs)
            except UnusableError as error:
                if error.todo == runs.ABSENT:
                    absences.append(error)
                else:
                    refusals.append(error)
        self._all = protocols
        self.refused = refusals[0] if refusals else None
        if not answers:
            raise self.refused or absences[0]
        return answers


def only_run_id(inspector: RunInspector, problem: str) -> str:
    """Return the id of the only run. Raises UnusableError if there is none, or more than one."""
    run_ids = list(inspector.reports(leases=False))
    if len(run_ids) != 1:
        raise UnusableError(problem, _describe_runs(inspector, run_ids), "give --run-id")
    return run_ids[0]


def no_such_run(inspector: RunInspector, run_id: str) -> UnusableError:
    """Return the error for a run that does not exist, which names similar ids."""
    run_ids = []
    with suppress(UnusableError):
        run_ids = list(inspector.reports(leases=False))
    by_similarity = difflib.get_close_matches(run_id, run_ids, n=MAX_SUGGESTED_IDS + 1, cutoff=0)
    todo = "check --run-id, and --prefix if the job has an etcd_prefix of its own"
    return UnusableError(f"no run '{run_id}'", _describe_runs(inspector, by_similarity), todo)


def _describe_runs(inspector: RunInspector, run_ids: Sequence[str]) -> str:
    """Say where the command has looked, and name the first few runs that are there."""
    names = [f"'{run_id}'" for run_id in run_ids[:MAX_SUGGESTED_IDS]]
    if len(run_ids) > MAX_SUGGESTED_IDS:
        names.append("...")
    found = f"the ids here are {', '.join(names)}" if names else "there is none"
    return f"{inspector.first.place} on {inspector.first.endpoint}: {found}{inspector.unseen}"


def _liveliest(reports: Iterable[_Report]) -> _Report:
    """Choose among runs with the same id, so that the keys of an old job do not hide a live one on another backend."""
    return max(reports, key=lambda report: any(member.alive for member in report.members))
