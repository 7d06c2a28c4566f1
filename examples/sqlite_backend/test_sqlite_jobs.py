"""Whole jobs of real torchrun agents. torchrun must know the backend: pip install -e examples/sqlite_backend"""

from hypothesis import settings

from rallypoint.testing import FaultKind, JobMachine


class SqliteJobs(JobMachine):
    backend = "sqlite"
    max_nodes = 2
    faults = (FaultKind.FAIL_WORKER,)


TestSqliteJobs = SqliteJobs.TestCase
TestSqliteJobs.settings = settings(TestSqliteJobs.settings, max_examples=3)
