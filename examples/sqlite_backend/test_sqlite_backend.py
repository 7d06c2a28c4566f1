"""Run it with: python -m pytest examples/sqlite_backend/test_sqlite_backend.py"""

import pytest
from sqlite_backend import SqliteBackend

from rallypoint.testing import BackendTests


class TestSqlite(BackendTests):
    @pytest.fixture
    def make_backend(self, tmp_path):
        return lambda run_id: SqliteBackend(tmp_path / "runs.db", run_id)
