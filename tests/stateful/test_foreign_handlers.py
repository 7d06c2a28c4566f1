"""``ForeignMachine`` passes right handlers, catches each wrong one, and says what it cannot test."""

import os
import re
import socket
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest
from handler_jobs import with_warm_nodes
from torch.distributed.elastic.rendezvous import RendezvousHandler
from wrong_handlers import WRONG_HANDLERS, RightHandler

from rallypoint.model.errors import UnusableError
from rallypoint.testing import ForeignMachine, RendezvousMachine, Violation, run_machine
from rallypoint.testing.handlers.foreign.machine import ForeignSession
from rallypoint.testing.handlers.foreign.promises import PROMISES
from rallypoint.testing.handlers.machine import ROUND
from rallypoint.testing.handlers.machine_runner import find_violation

pytestmark = pytest.mark.ci

ROOT = Path(__file__).parents[2]
PAGE = ROOT / "docs/verification/any_handler.md"
ARGUMENTS = {
    "node_is_killed": {"node": "N0", "then": ROUND},
    "node_is_cut_off": {"node": "N0", "meanwhile": ROUND, "then": ROUND},
    "node_runs_ahead": {"node": "N0", "then": ROUND},
    "newcomer_is_counted_and_killed": {"turns": 0, "then": ROUND},
    "run_is_closed": {"node": "N0"},
}


class Abstract(RendezvousHandler):
    def next_rendezvous(self):
        raise NotImplementedError


def derive(base=ForeignMachine, **attributes):
    return type("Mine", (base,), {"__module__": __name__, **attributes})


@pytest.fixture(scope="module")
def fork_server():
    with derive(backend="any").open_session("") as session:
        yield session.fork_server


@pytest.fixture
def machine_for(tmp_path):
    """Return a function from a handler to its machine. The server at the endpoint only takes connections."""
    with socket.create_server(("127.0.0.1", 0), backlog=1000) as server:
        conf = {"folder": str(tmp_path), "last_call_timeout": "0.1", "join_timeout": "100"}
        shared = {"endpoint": f"127.0.0.1:{server.getsockname()[1]}", "conf": conf, "absence_s": 0.3}
        yield lambda handler, **attributes: derive(handler_factory=handler, **shared | attributes)


def play(machine, fork_server, rule, *, never_ends=False):
    """Form a first round, and apply one rule. A wait for what never comes is shortened after that round."""
    with closing(machine(ForeignSession(machine.describe_subject(""), fork_server))) as state:
        state.run_begins(nnodes=(2, 2) if rule == "run_is_closed" else (2, 3))
        if never_ends:
            state.cluster.subject = state.cluster.subject._replace(recovery_s=1)
        if rule:
            getattr(state, rule)(**ARGUMENTS.get(rule, {}))
        state.teardown()
        return state.session.results[0]


@pytest.mark.parametrize("handler", WRONG_HANDLERS, ids=lambda handler: handler.__name__)
def test_a_wrong_handler_breaks_its_promise(handler, machine_for, fork_server):
    bug = WRONG_HANDLERS[handler]
    with pytest.raises(Violation) as caught:
        play(machine_for(handler), fork_server, bug.rule, never_ends=bug.never_ends)
    assert caught.value.invariant == bug.invariant
    assert "schedule:" not in str(caught.value)


def test_each_promise_has_a_wrong_handler():
    assert {bug.invariant for bug in WRONG_HANDLERS.values()} == {promise.invariant for promise in PROMISES}


@pytest.mark.slow
@pytest.mark.parametrize("handler", WRONG_HANDLERS, ids=lambda handler: handler.__name__)
def test_random_examples_catch_a_wrong_handler(handler, machine_for):
    with pytest.raises(Exception) as caught:  # noqa: PT011
        run_machine(machine_for(handler, recovery_s=10), examples=3, seed=1, shrinks=False)
    assert isinstance(find_violation(caught.value), Violation)


@with_warm_nodes
def test_a_handler_that_never_forms_a_round_does_not_pass(machine_for):
    machine = machine_for(RightHandler, recovery_s=0.5)
    machine.conf = {**machine.conf, "last_call_timeout": "3600"}
    with pytest.raises(Violation, match="EventuallyFinal: expected a round of 2 nodes"):
        run_machine(machine, examples=1, shrinks=False)


def test_the_right_handler_may_fail_while_it_is_cut_off(machine_for, fork_server):
    counts = play(machine_for(RightHandler), fork_server, "node_is_cut_off").counts
    assert counts["cuts"] == 1
    assert counts["groups"] >= 2


@pytest.mark.slow
def test_the_right_handler_keeps_every_promise(machine_for):
    with pytest.warns(UserWarning, match="has not checked: Model, .*the timeout of next_rendezvous[^,]*$"):
        result, *_ = run_machine(machine_for(RightHandler), examples=10)
    assert all(result.tally.checked(promise.invariant) for promise in PROMISES)
    assert all(result.counts[name] for name in ("kills", "stops", "cuts", "closings"))


def test_a_registered_backend_is_found_by_its_name_and_recovers_from_a_cut(etcd3_server, fork_server):
    conf = {"last_call_timeout": "0.3", "keep_alive_ttl": "2"}
    machine = derive(backend="rallypoint-etcd3", endpoint=etcd3_server.get_endpoint(), conf=conf, absence_s=0.3)
    counts = play(machine, fork_server, "node_is_cut_off").counts
    assert counts["cuts"] == 1
    assert counts["groups"] >= 2


def test_the_example_of_the_manual_passes_and_names_what_it_has_not_checked(tmp_path):
    [example] = re.findall(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL)
    assert len(example.splitlines()) < 30
    (tmp_path / "test_foreign.py").write_text(example.replace("examples=3", "examples=1"))
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join([str(ROOT), str(ROOT / "examples")])}
    command = [sys.executable, "-m", "pytest", "test_foreign.py"]
    ran = subprocess.run(
        command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=600, check=False
    )
    assert ran.returncode == 0, ran.stdout + ran.stderr
    assert re.search(r"```text\n(UserWarning.*)\n", PAGE.read_text())[1] in ran.stdout


@pytest.mark.parametrize(
    ("machine", "arguments", "cause"),
    [
        (derive(), {}, "names no handler"),
        (derive(handler_class=RightHandler), {}, "handler_factory"),
        (derive(handler_factry=RightHandler), {}, "write handler_factory"),
        (derive(handler_factory=lambda parameters: None), {}, "top level"),
        (derive(backend="unheard-of"), {}, "cannot create its handler .*'unheard-of' is not registered"),
        (derive(backend="c10d"), {"cluster": "simulated"}, "only on real processes"),
        (derive(backend="c10d", conf={"join_timeout": "soon"}), {}, "no number of seconds .*join_timeout"),
        (derive(RendezvousMachine, handler_class=Abstract), {"cluster": "simulated"}, "ForeignMachine takes any"),
    ],
)
@with_warm_nodes
def test_a_machine_that_cannot_test_its_handler_names_the_cause(machine, arguments, cause):
    with pytest.raises(UnusableError, match=cause):
        run_machine(machine, examples=1, **arguments)


def test_an_endpoint_without_a_server_is_refused():
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        with pytest.raises(UnusableError, match="start your server first"):
            run_machine(derive(backend="c10d"), examples=1, endpoint=f"127.0.0.1:{unused.getsockname()[1]}")
