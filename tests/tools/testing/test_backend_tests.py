"""``BackendTests`` passes correct backends, finds planted bugs, and obeys hypothesis's settings."""

import itertools
import shutil
import subprocess
import sys
import threading
from contextlib import closing
from functools import partial
from http.client import HTTPException
from pathlib import Path
from xml.parsers.expat import ExpatError
from xmlrpc.client import ServerProxy, Transport
from xmlrpc.server import SimpleXMLRPCServer

import etcd
import pytest
from torch.distributed import HashStore
from torch.distributed.elastic.rendezvous import RendezvousConnectionError
from torch.distributed.elastic.rendezvous.c10d_rendezvous_backend import C10dRendezvousBackend

from rallypoint.impl.etcd_rendezvous_backend import EtcdRendezvousBackend
from rallypoint.testing import BackendTests, backends
from rallypoint.testing.link import Link

EXAMPLE = Path(__file__).parents[3] / "examples/sqlite_backend"


class TestPyTorchC10d(BackendTests):
    test_the_outcome_of_a_lost_message_is_not_guessed = None  # It has no server.

    @pytest.fixture
    def make_backend(self):
        store = HashStore()
        return lambda run_id: C10dRendezvousBackend(store, run_id)


@pytest.mark.ci
class TestEtcd(BackendTests):
    @pytest.fixture
    def make_backend(self, etcd_server, lossy_link):
        host, port = lossy_link.to(etcd_server.get_host(), etcd_server.get_port())
        return lambda run_id: EtcdRendezvousBackend(etcd.Client(host, port), run_id, "/kit")


class Registers:
    """The states of all runs. A token is a counter."""

    def __init__(self, matches=lambda token, current: token == current):
        self.runs, self.matches, self.lock = {}, matches, threading.Lock()

    def get(self, run_id):
        return self.runs.get(run_id)

    def set(self, run_id, state, token):
        with self.lock:
            current = self.runs.get(run_id)
            if not self.matches(token, current and current[1]):
                return current and (*current, False)
            self.runs[run_id] = state, current[1] + 1 if current else 1
            return *self.runs[run_id], True


class Honest:
    name = "honest"

    def __init__(self, registers, run_id):
        self.registers, self.run_id = registers, run_id

    def get_state(self):
        return self.call("get")

    def set_state(self, state, token=None):
        return self.call("set", state, token)

    def call(self, method, *arguments):
        try:
            result = getattr(self.registers, method)(self.run_id, *arguments)
        except (OSError, HTTPException, ExpatError):
            return self.without_reply(method, *arguments)
        return result and tuple(result)

    def without_reply(self, method, *arguments):
        raise RendezvousConnectionError


@pytest.mark.ci
class TestOnALinkThatLosesEveryThirdReply(BackendTests):
    test_the_outcome_of_a_lost_message_is_not_guessed = None  # It has no server.

    @pytest.fixture
    def make_backend(self):
        registers, calls = Registers(), itertools.count()

        class Lossy(Honest):
            def call(self, *arguments):
                result = super().call(*arguments)
                return result if next(calls) % 3 else self.without_reply(*arguments)

        return lambda run_id: Lossy(registers, run_id)


@pytest.fixture
def lose_messages():
    """Return a function that runs the test of lost messages on a class of clients."""

    class SendingOnce(Transport):
        request = Transport.single_request

    def run(client):
        url = "http://{}:{}".format(*link.to(*server.server_address))

        def connect(run_id):
            return client(ServerProxy(url, SendingOnce(use_builtin_types=True), allow_none=True), run_id)

        BackendTests().test_the_outcome_of_a_lost_message_is_not_guessed(connect, link)
        return link.losses

    options = {"logRequests": False, "allow_none": True, "use_builtin_types": True}
    with SimpleXMLRPCServer(("127.0.0.1", 0), **options) as server, closing(Link()) as link:
        server.register_instance(Registers())
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        yield run
        server.shutdown()


def test_a_backend_may_raise_after_a_lost_message(lose_messages):
    assert lose_messages(Honest) >= 8


GUESSES = {
    "failure": ("set", lambda client, state, token: (current := client.get_state()) and (*current, False)),
    "success": ("set", lambda client, state, token: (state, (token or 0) + 1, True)),
    "sends it again": ("set", Honest.set_state),
    "no state": ("get", lambda client: None),
}


@pytest.mark.parametrize(("guessing_method", "guess"), GUESSES.values(), ids=GUESSES)
def test_a_guess_after_a_lost_message_is_found(lose_messages, guessing_method, guess):
    class Guessing(Honest):
        def without_reply(self, method, *arguments):
            return guess(self, *arguments) if method == guessing_method else super().without_reply(method)

    with pytest.raises(AssertionError, match="of B's call was lost"):
        lose_messages(Guessing)


def test_lost_messages_are_no_pass_without_the_link():
    with pytest.raises(pytest.skip.Exception, match="not checked"):
        BackendTests().test_the_outcome_of_a_lost_message_is_not_guessed(partial(Honest, Registers()), Link())


@pytest.mark.parametrize(
    ("test", "accepts"),
    [
        ("changes_nothing", lambda token, current: isinstance(token, int) and token > current),
        ("changes_nothing", lambda token, current: isinstance(token, str)),
        ("creates_no_state", lambda token, current: current is None),
    ],
)
def test_a_backend_that_accepts_an_unknown_token_is_found(test, accepts):
    registers = Registers(lambda token, current: token == current or accepts(token, current))
    with pytest.raises(AssertionError, match="with the token"):
        getattr(BackendTests(), f"test_an_unknown_token_{test}")(partial(Honest, registers))


def test_a_history_is_shrunk_to_the_calls_that_show_the_violation():
    registers = Registers(lambda token, current: token in (None, current))
    with pytest.raises(AssertionError, match="not linearizable") as failure:
        BackendTests().test_one_of_several_racing_writers_wins(partial(Honest, registers))
    assert str(failure.value).count("set_state") == 2


def run_pytest(folder, *options):
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", *options]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=600, check=False)


EXAMPLE_OPTIONS = ["test_sqlite_backend.py", "--hypothesis-profile=m", "--hypothesis-show-statistics"]


@pytest.fixture
def example(tmp_path):
    folder = shutil.copytree(EXAMPLE, tmp_path / "example")
    (folder / "conftest.py").write_text("import hypothesis\nhypothesis.settings.register_profile('m', max_examples=17)")
    return folder


@pytest.mark.ci
def test_the_example_passes_with_the_users_profile(example):
    passed = run_pytest(example, *EXAMPLE_OPTIONS)
    assert passed.returncode == 0, passed.stdout
    assert "17 passing" in passed.stdout


@pytest.mark.slow
def test_the_example_fails_without_its_transaction(example):
    source = example / "sqlite_backend.py"
    source.write_text(source.read_text().replace("BEGIN IMMEDIATE", "SELECT 1"))
    assert "not linearizable" in run_pytest(example, *EXAMPLE_OPTIONS).stdout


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
