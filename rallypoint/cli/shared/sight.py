"""The runs at one endpoint, of whichever protocol: which there are, and how each stands.

May live here: which protocols are asked, and in which order. Must not live here: how a run is read, told or shown.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, TypeVar

import click

from rallypoint.cli.protocols.registry import run_text
from rallypoint.cli.shared.console import columns
from rallypoint.cli.shared.options import Command, access_options
from rallypoint.cli.shared.runs import Runs
from rallypoint.cli.status.report import Report
from rallypoint.impl.etcd_options import OPTIONS, settings_of
from rallypoint.impl.transport.connections import NotConnectedError
from rallypoint.impl.transport.etcd_access import access_to
from rallypoint.impl.transport.etcd_http import key_segment
from rallypoint.model.errors import Unavailable, UnusableError
from rallypoint.model.text import printable
from rallypoint.spec.protocols import PROTOCOLS

Answer = TypeVar("Answer")


def inspector_options(command: Command) -> Command:
    """The arguments of ``RunInspector``."""
    about, usual = "The job's --rdzv-endpoint: an etcd, or the node with the TCPStore.", OPTIONS["etcd_prefix"].default
    endpoint = click.option("--endpoint", metavar="HOST:PORT[,...]", required=True, help=about)
    prefix = click.option("--prefix", default=usual, show_default=True, help="The runs' etcd_prefix.")
    return endpoint(prefix(access_options(command)))


class RunInspector:
    """Raises UnusableError for unusable options, and for each look at a server that cannot be used.

    ``refused``: why a protocol could not be asked, though the server serves it.
    """

    def __init__(self, endpoint: str, prefix: str | None, **options: Any) -> None:
        try:
            settings = settings_of({"etcd_prefix": prefix, **options})
            self.access = access_to(endpoint, settings["protocol"], settings)
            self._all: list[Runs] = [one for it in PROTOCOLS for one in run_text(it).live(self.access, settings)]
        except ValueError as error:
            raise UnusableError("unusable options", str(error), "see --help") from error
        self._all.sort(key=lambda one: one.SERVER.port != self.access.endpoints[0][1])
        self.prefix: str = settings["etcd_prefix"]
        self.refused: UnusableError | None = None

    @property
    def first(self) -> Runs:
        """A protocol of the server that has answered; until then, of the one that the port suggests."""
        return self._all[0]

    @property
    def unseen(self) -> str:
        """To end a sentence with."""
        return f"; not all could be seen: {self.refused}" if self.refused else ""

    def show(self, rows: Sequence[Sequence[str]], summary: str) -> None:
        """A list of runs; the first row has the headings."""
        lines = columns(rows) if len(rows) > 1 else ()
        click.echo("\n".join([f"runs in {printable(self.first.place)}", *lines, summary + printable(self.unseen)]))

    def close(self) -> None:
        for one in self._all:
            one.close()

    def reports(self, *, leases: bool) -> Mapping[str, Report]:
        """All runs by their ids."""

        def read(runs: Runs) -> dict[str, Report]:
            reports = runs.reports(leases=leases)
            return {name: runs.with_job(name, report) if leases else report for name, report in reports.items()}

        found = self.each(read).values()
        names = sorted({name for some in found for name in some})
        return {name: _liveliest(some[name] for some in found if name in some) for name in names}

    def report(self, run_id: str) -> Report | None:
        """None: there is no such run."""
        try:
            key_segment(run_id)
        except ValueError as error:
            raise UnusableError("unusable options", f"--run-id: {error}", "give the --rdzv-id of the job") from error

        def read(runs: Runs) -> Report | None:
            report = runs.report(run_id)
            return report and runs.with_job(run_id, report)

        found = [report for report in self.each(read, run_id).values() if report]
        return _liveliest(found) if found else None

    def each(self, ask: Callable[[Runs], Answer], run_id: str | None = None) -> dict[Runs, Answer]:
        """The answers of the protocols that let us look. The kinds of servers are tried until one has answered."""
        silences = []
        for server in dict.fromkeys(one.SERVER for one in self._all):
            its = [one for one in self._all if server == one.SERVER]
            try:
                return self._answers(its, ask, run_id)
            except Unavailable as error:
                silences.append(UnusableError(f"no answer from {server.name}", str(error), server.todo))
                if self._all == its or isinstance(error.__cause__, NotConnectedError):
                    break
        raise silences[0]

    def _answers(self, its: list[Runs], ask: Callable[[Runs], Answer], run_id: str | None) -> dict[Runs, Answer]:
        answers = {}
        refusals: list[UnusableError] = []
        absences: list[UnusableError] = []
        for one in its:
            try:
                one.check(run_id)
                self._all = its
                answers[one] = ask(one)
            except UnusableError as error:
                (absences if error.todo == one.ABSENT else refusals).append(error)
        self._all, self.refused = its, next(iter(refusals), None)
        if not answers:
            raise self.refused or absences[0]
        return answers


def _liveliest(reports: Iterable[Report]) -> Report:
    """Of runs with one id: the keys of an old job must not hide one that runs on another backend."""
    return max(reports, key=lambda report: any(one.alive for one in report.members))
