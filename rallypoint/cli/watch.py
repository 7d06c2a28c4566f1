"""Follows the events of a running job on etcd v2, for ``rallypoint trace``. ``spec/etcd_changes.py`` explains them.

etcd keeps only its last 1,000 events, and a watch asks for the first one after an index. So this module advances that
index while the run is quiet, and gives up as soon as it may have missed a change of the document.
"""

from __future__ import annotations

import time
from contextlib import closing, suppress
from typing import Any

import click

from rallypoint.cli.protocols.etcd import EtcdRuns, document_text
from rallypoint.cli.shared.inspector import RunInspector, find_local_endpoint, no_such_run, only_run_id
from rallypoint.cli.shared.progress import activity
from rallypoint.defects.scenarios import DEFECTS
from rallypoint.impl.core.retry import retry_while_unavailable, sleep_within
from rallypoint.impl.transport.etcd_http import Answer, Node, Refusal
from rallypoint.model.errors import Unavailable, UnusableError
from rallypoint.model.etcd.document import CLOSED, SETUP
from rallypoint.model.etcd.rules import Rules, active_version_key, version_counter_key, version_directory
from rallypoint.model.text import is_number, printable
from rallypoint.model.verdicts import HOLDS, NOT_CHECKED
from rallypoint.spec.etcd_changes import Finding, View, begin, observe, with_keep_alives

PAUSE_S = 0.2  # The time between two searches for the run.
QUIET_S = 1.0  # The run is read again after this time without an event.
OUTAGE_S = 60.0  # The watch ends if etcd has not answered for this long.
WATCHABLE = "only the backends etcd and rallypoint-etcd can be watched, which need etcd's --enable-v2"
ABSENT = Node("", None, False, 0, None)


def watch_job(endpoint: str | None, run_id: str | None, **options: Any) -> dict[str, Any]:
    """Print each change of a run's document until the run is closed, a change does not hold, or Ctrl-C is pressed.

    Return the result for ``--json``. Raises UnusableError if the server or the run cannot be watched.
    """
    with closing(RunInspector(endpoint or find_local_endpoint(run_id, **options), **options)) as inspector:
        run_id = only_run_id(inspector, "nothing to watch") if run_id is None else run_id
        inspector.report(run_id)  # This refuses an id that no run can have.
        runs = next((it for it in inspector.each(lambda _: None, run_id) if isinstance(it, EtcdRuns)), None)
        if runs is None:
            raise inspector.refused or UnusableError("no v2 API of etcd", inspector.first.endpoint, WATCHABLE)
        watch = Watch(inspector, runs, run_id)
        with activity(f"watching the run '{run_id}'"):
            verdict, reason, defect = watch.run()
    click.echo(printable(f"{verdict}: run '{run_id}': {reason}"))
    if defect:
        click.echo(f"  This fits PyTorch's defect {defect}: {DEFECTS[defect].title} (`rallypoint defects {defect}`)")
    changes = list(watch.changes.values())
    return {"run_id": run_id, "verdict": verdict, "reason": reason, "defect": defect or None, "changes": changes}


class _EndOfWatchError(Exception):
    """Ends the watch with a finding that does not hold."""


class Watch:
    """Reads the events of one run in their order. It never writes."""

    def __init__(self, inspector: RunInspector, runs: EtcdRuns, run_id: str) -> None:
        self._inspector, self._runs, self._run_id = inspector, runs, run_id
        self.changes: dict[int, dict[str, Any]] = {}
        """The changes by etcd's index, so that one which is explained again after Ctrl-C counts once."""
        self._view: View | None = None
        """It is None until the run exists."""
        self._index = 0
        """All events up to this index are part of the view."""
        self._document = ABSENT
        """The document's key at that index."""
        self._why_missing = ""
        """Why the run was not found."""

    def run(self) -> Finding:
        """Follow the run to the end of the watch, and return the verdict."""
        try:
            with suppress(KeyboardInterrupt):
                while not self._is_closed():
                    retry_while_unavailable(self._catch_up, time.monotonic() + OUTAGE_S)
            self._catch_up()
        except _EndOfWatchError as end:
            finding: Finding = end.args[0]
            return finding
        except Unavailable as error:
            if not self._is_closed():  # A job's etcd often ends with the job.
                return Finding(NOT_CHECKED, f"no answer from etcd ({error})")
        if self.changes:
            return Finding(HOLDS, f"each change of the document is a step of the model ({len(self.changes)} seen)")
        why = "the run was closed before the watch began" if self._is_closed() else "the document has not changed"
        return Finding(NOT_CHECKED, why if self._view else self._why_missing)

    def _is_closed(self) -> bool:
        return bool(self._view and self._view.document and self._view.document.status == CLOSED)

    def _read(self, key: str) -> tuple[Node, int]:
        """Return a key, and etcd's index at that time."""
        reply = self._runs.http.call("GET", key, {}, self._runs.deadline())
        if reply.index < self._index:
            raise _EndOfWatchError(Finding(NOT_CHECKED, "etcd has lost its data"))
        return reply.node if isinstance(reply, Answer) else ABSENT, reply.index

    def _find_run(self) -> None:
        """Look for the run once. If it appears during the watch, begin at the last index at which it was missing."""
        _, index = self._read(self._runs.keys_of(self._run_id)[0])
        if (report := self._inspector.report(self._run_id)) is None:
            self._index = index
            if not self._why_missing:
                self._why_missing = str(no_such_run(self._inspector, self._run_id))
                click.echo(printable(f"waiting for the job until Ctrl-C: {self._why_missing}"))
            time.sleep(PAUSE_S)
            return
        if self._inspector.runs_of(self._run_id, report) is not self._runs:
            raise UnusableError(f"the run '{self._run_id}' has another backend", report.directory, WATCHABLE)
        rules = Rules(1, 1, root=f"{report.directory}/rdzv")
        if not self._why_missing:
            self._document, self._index = self._read(active_version_key(rules))
        view, finding = begin(rules, self._document.value)
        if finding is not None:
            raise _EndOfWatchError(finding)
        self._view = with_keep_alives(view, self._list_keep_alives(view) or frozenset())
        click.echo(printable(f"watching until the run is closed, or Ctrl-C: {document_text(self._document.value)}"))

    def _list_keep_alives(self, view: View) -> frozenset[str] | None:
        """Return the keys of the view's round as they are now, or None if it has no round."""
        version = view.document.version if view.document else None
        if view.document and view.document.status == SETUP:  # Our creator has a keep-alive before its round opens.
            count = self._read(version_counter_key(view.rules))[0].value or ""
            version = int(count) if is_number(count) else None
        if version is None:
            return None
        directory, _ = self._read(version_directory(view.rules, version))
        return frozenset(child.key for child in directory.children)

    def _catch_up(self) -> None:
        """Explain all events up to the present, and wait a moment for one more."""
        if self._view is None:
            self._find_run()
        if self._view is None:
            return
        document, index = self._read(active_version_key(self._view.rules))
        keys = self._list_keep_alives(self._view) if document.value == self._document.value else None
        while self._index <= index:
            deadline = time.monotonic() + QUIET_S + self._runs.http.slack
            event = self._runs.http.watch(self._view.rules.root, self._index + 1, deadline, recursive=True)
            if isinstance(event, Answer):
                self._explain(self._view, event)
                continue
            if isinstance(event, Refusal) and (document is ABSENT or document.modified != self._document.modified):
                raise _EndOfWatchError(Finding(NOT_CHECKED, "etcd has dropped events, of which it keeps only 1,000"))
            if event is None:
                sleep_within(QUIET_S, deadline)  # A watch that is cut off returns at once.
            if document.value != self._document.value:
                raise Unavailable("the document has changed, but etcd's watch does not report it")
            view = self._view if keys is None else with_keep_alives(self._view, keys)
            self._view, self._document, self._index = view, document, index
            return

    def _explain(self, view: View, event: Answer) -> None:
        node, is_removal = event.node, event.action in ("delete", "compareAndDelete", "expire")
        is_document = node.key == active_version_key(view.rules)
        if is_document and (event.replaced < self._document.modified or (event.replaced and self._document is ABSENT)):
            raise _EndOfWatchError(Finding(NOT_CHECKED, "etcd's events do not continue those that it has sent before"))
        text = None if is_removal else node.value or ""
        view, finding = observe(view, node.key, text, is_expiry=event.action == "expire")
        if finding is not None:
            step = finding.text if finding.verdict == HOLDS else None
            self.changes[node.modified] = {"index": node.modified, "step": step, "document": text}
            click.echo(printable(f"{time.strftime('%H:%M:%S')} {step or '?':8} {document_text(text)}"))
            if step is None:
                raise _EndOfWatchError(finding)
        document = (ABSENT if is_removal else node) if is_document else self._document
        self._view, self._document, self._index = view, document, node.modified
