"""``BackendTests`` passes correct backends, finds planted bugs, and obeys hypothesis's settings."""

import shutil
import subprocess
import sys
import threading
from pathlib import Path

import pytest
from torch.distributed import HashStore
from torch.distributed.elastic.rendezvous import RendezvousConnectionError
from torch.distributed.elastic.rendezvous.c10d_rendezvous_backend import C10dRendezvousBackend

from rallypoint.impl.etcd_rendezvous_backend import EtcdRendezvousBackend
from rallypoint.testing import BackendTests, backends

EXAMPLE = Path(__file__).parents[2] / "examples/sqlite_backend"


class TestPyTorchC10d(BackendTests):
    @pytest.fixture
    def make_backend(self):
        store = HashStore()
        return lambda run_id: C10dRendezvousBackend(store, run_id)


@pytest.mark.ci
class TestEtcd(BackendTests):
    @pytest.fixture
    def make_backend(self, etcd_server):
        return lambda run_id: EtcdRendezvousBackend(etcd_server.get_client(), run_id, "/kit")


def run_pytest(folder, *options):
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", *options]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=600, check=False)


@pytest.mark.ci
def test_the_example_passes_with_the_users_profile_and_fails_without_its_transaction(tmp_path):
    folder = shutil.copytree(EXAMPLE, tmp_path / "example")
    (folder / "conftest.py").write_text("import hypothesis\nhypothesis.settings.register_profile('m', max_examples=17)")
    options = ["test_sqlite_backend.py", "--hypothesis-profile=m", "--hypothesis-show-statistics"]
    passed = run_pytest(folder, *options)
    assert passed.returncode == 0, passed.stdout
    assert "17 passing" in passed.stdout
    source = folder / "sqlite_backend.py"
    source.write_text(source.read_text().replace("BEGIN IMMEDIATE", "SELECT 1"))
    assert "not linearizable" in run_pytest(folder, *options).stdout


def test_a_race_in_pure_python_is_found():
    runs = {}

    class Racy:
        def __init__(self, run_id):
            self.run_id = run_id

        def set_state(self, state, token):
            current = runs.get(self.run_id)
            if current and current[1] != token:
                return *current, False
            runs[self.run_id] = state, state.hex()
            return state, state.hex(), True

    def race_often():
        for _ in range(20):
            BackendTests().test_one_of_several_racing_writers_wins(Racy)

    with pytest.raises(AssertionError, match="not linearizable"):
        race_often()


def test_a_backend_that_never_answers_is_no_pass():
    class Unreachable:
        def set_state(self, state, token):
            raise RendezvousConnectionError

    with pytest.raises(RendezvousConnectionError, match="harness failed"):
        BackendTests().test_one_of_several_racing_writers_wins(lambda run_id: Unreachable())


def test_a_backend_that_hangs_is_no_violation(monkeypatch):
    released = threading.Event()

    class Hanging:
        def set_state(self, state, token):
            released.wait()

    monkeypatch.setattr(backends, "HISTORY_TIMEOUT_S", 0.01)
    with pytest.raises(TimeoutError, match="harness failed"):
        BackendTests().test_one_of_several_racing_writers_wins(lambda run_id: Hanging())
    released.set()
