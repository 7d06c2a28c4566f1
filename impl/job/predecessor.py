"""The job that a new node has found under its run id, and has taken for over."""

from __future__ import annotations

from rallypoint.model.job.identity import has_gone_on
from rallypoint.model.job.record import Record


class Predecessor:
    """A job that had ended or had no living node. Its ``job_id`` is empty if there is no such job."""

    def __init__(self, record: Record) -> None:
        self._record = record

    @property
    def job_id(self) -> str:
        return self._record.job_id

    def forget(self) -> None:
        """Call this when a member of that job has shown that it lives."""
        self._record = Record()

    def reconsider(self, seen: Record) -> None:
        """Forget the job if this later record shows that it was not over."""
        if has_gone_on(self._record, seen):
            self.forget()
