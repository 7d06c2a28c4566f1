"""A small torchrun backend for one machine. It keeps the state of PyTorch's dynamic rendezvous in SQLite.

pip install -e examples/sqlite_backend
torchrun --rdzv-backend=sqlite --rdzv-conf=folder=/tmp --rdzv-id=job --nnodes=1:2 train.py
"""

import os
import sqlite3
from contextlib import closing, contextmanager

from torch.distributed import FileStore
from torch.distributed.elastic.rendezvous.dynamic_rendezvous import RendezvousBackend, create_handler


class SqliteBackend(RendezvousBackend):
    """A run is one row. Its token is a version, which every write increases."""

    name = "sqlite"

    def __init__(self, path, run_id):
        self._path = path
        self._run_id = run_id
        with self._transaction() as database:
            database.execute("CREATE TABLE IF NOT EXISTS runs (id PRIMARY KEY, state, version)")

    def get_state(self):
        with self._transaction() as database:
            return self._read(database)

    def set_state(self, state, token=None):
        with self._transaction() as database:
            current = self._read(database)
            if current is None and token is not None:
                return None
            if current is not None and current[1] != token:
                return *current, False
            version = (token or 0) + 1
            database.execute("REPLACE INTO runs VALUES (?, ?, ?)", (self._run_id, state, version))
            return state, version, True

    def _read(self, database):
        return database.execute("SELECT state, version FROM runs WHERE id = ?", (self._run_id,)).fetchone()

    @contextmanager
    def _transaction(self):
        with closing(sqlite3.connect(self._path, timeout=60, isolation_level=None)) as database, database:
            database.execute("PRAGMA synchronous = OFF")  # A job does not outlive its machine.
            database.execute("BEGIN IMMEDIATE")  # Remove this line, and the tests find a lost update.
            yield database


def create_sqlite_handler(parameters):
    os.environ.setdefault("TORCH_DISABLE_SHARE_RDZV_TCP_STORE", "1")  # With that store, a job that grows can hang.
    folder, run_id = parameters.get("folder", "."), parameters.run_id
    backend = SqliteBackend(f"{folder}/runs.db", run_id)
    return create_handler(FileStore(f"{folder}/{run_id}.store"), backend, parameters)


def entry_point():
    return create_sqlite_handler
