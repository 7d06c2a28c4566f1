"""A program for PyTorch's etcd modules finds its names in ours, or learns what replaces them."""

import ast
import inspect
import json
import time
from unittest import mock

import etcd
import pytest
from sides import OURS, UPSTREAM, side_of
from torch.distributed.elastic.rendezvous import RendezvousStateError, RendezvousTimeoutError

from rallypoint.impl import etcd_rendezvous
from rallypoint.impl.etcd.pytorch_methods import PHASES
from rallypoint.impl.etcd_rendezvous import EtcdRendezvous
from rallypoint.testing.processes.child import wait_until

# PyTorch's constructor starts a thread that fails at once on etcd 3.5 (defect L-A).
pytestmark = pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")

OPTIONS = {
    "CONST_ETCD_SETUP_TTL": "setup_ttl",
    "CONST_ETCD_JOINABLE_EPHEMERAL_TTL": "joinable_ttl",
    "CONST_ETCD_FROZEN_TTL": "frozen_ttl",
    "CONST_WORKER_KEEPALIVE_TTL": "keep_alive_ttl",
    "CONST_RUNID_SUBROOT_TTL": "closed_ttl",
}


@pytest.fixture
def create(etcd_server, prefix):
    def create(kind=EtcdRendezvous, timeout=30):
        return kind(etcd_server.get_client(), prefix, "job", 1, 1, timeout, 0)

    return create


def find_differences(theirs, ours, imported=()):
    """Yield the public names that we lack, and the functions whose parameters do not begin with PyTorch's."""
    for name, value in vars(theirs).items():
        if name in imported or (name.startswith("_") and name != "__init__"):
            continue
        if not hasattr(ours, name):
            yield name
        elif inspect.isclass(value):
            yield from find_differences(value, getattr(ours, name))
        elif inspect.isfunction(value):
            wanted, offered = (list(inspect.signature(one).parameters) for one in (value, getattr(ours, name)))
            if offered[: len(wanted)] != wanted:
                yield f"{name}{wanted}"


@pytest.mark.parametrize("module", ["handler", "backend", "store", "server"])
def test_we_have_every_public_name_but_the_phases(module):
    theirs, ours = (getattr(side_of(name), module) for name in (UPSTREAM, OURS))
    nodes = ast.walk(ast.parse(inspect.getsource(theirs)))
    imported = {node.asname or node.name.split(".")[0] for node in nodes if isinstance(node, ast.alias)}
    assert set(find_differences(theirs, ours, imported)) == set(PHASES if module == "handler" else ())


@pytest.mark.parametrize(("constant", "option"), OPTIONS.items())
def test_a_constant_is_the_default_of_its_option(constant, option, create, endpoint, prefix, monkeypatch):
    def ttl_of_handler(query=""):
        url = f"etcd://{endpoint}/job?min_workers=1&etcd_prefix={prefix}&{query}"
        return getattr(etcd_rendezvous.create_rdzv_handler(url).rendezvous.rules, option)

    usual = getattr(side_of(UPSTREAM).handler, constant)
    assert getattr(etcd_rendezvous, constant) == usual
    monkeypatch.setattr(etcd_rendezvous, constant, 77)
    assert getattr(create().rules, option) == ttl_of_handler() == 77
    assert ttl_of_handler(f"{option}={usual}") == usual
    monkeypatch.setattr(etcd_rendezvous, constant, 0.5)
    with pytest.raises(ValueError, match=constant):
        create()


def test_a_phase_is_missing_and_says_what_replaces_it(create):
    run = create()
    for owner in run, EtcdRendezvous, super(EtcdRendezvous, run):
        with pytest.raises(AttributeError, match=r"join_phase.*rendezvous_barrier.*Join"):
            owner.join_phase("1")
    with pytest.raises(AttributeError, match="join_phase"):
        mock.patch.object(EtcdRendezvous, "join_phase").start()
    assert callable(mock.create_autospec(EtcdRendezvous).get_path)


class OwnPhase:
    def join_phase(self):
        return "own"


def test_an_overridden_phase_is_reported_once_and_the_node_joins(create, caplog):
    run = create(type("Derived", (OwnPhase, EtcdRendezvous), {}))
    assert "Derived.join_phase" in caplog.text
    run.confirm_phase = pytest.fail
    assert run.rendezvous_barrier()[1:] == run.rendezvous_barrier()[1:] == (0, 1)
    run.leave()
    assert run.join_phase() == "own"
    assert [caplog.text.count(name) for name in ("join_phase", "confirm_phase", "init_phase")] == [1, 1, 0]


def test_a_phase_does_not_hide_the_method_of_a_later_base_class(create):
    assert create(type("Derived", (EtcdRendezvous, OwnPhase), {})).join_phase() == "own"


def test_the_state_can_be_read_and_awaited(side, create):
    run = create(side.handler.EtcdRendezvous)
    with pytest.raises(etcd.EtcdKeyNotFound):
        run.get_rdzv_state()
    version, _, _ = run.rendezvous_barrier()
    stored, state = run.get_rdzv_state()
    assert (state["status"], state["version"], state["participants"]) == ("final", version, [0])
    assert (stored.key, json.loads(stored.value)) == (run.get_path("rdzv/active_version"), state)
    assert stored.createdIndex < stored.modifiedIndex == run.client.get(stored.key).modifiedIndex <= stored.etcd_index
    started = time.monotonic()
    assert run.try_wait_for_state_change(stored.etcd_index + 1, timeout=0.1)[1] == state
    assert time.monotonic() - started >= 0.1
    run.set_closed()
    assert run.try_wait_for_state_change(stored.etcd_index + 1)[1]["status"] == "closed"


@pytest.mark.ci
def test_a_broken_state_and_an_endless_wait_are_rendezvous_errors(create):
    run = create(timeout=2)
    written = run.client.write(run.get_path("/rdzv/active_version"), "[")
    with pytest.raises(RendezvousStateError):
        run.get_rdzv_state()
    with pytest.raises(RendezvousTimeoutError):
        run.try_wait_for_state_change(written.modifiedIndex + 1)


def test_a_directory_is_created_once(side, create, prefix):
    run = create(side.handler.EtcdRendezvous)
    assert [run.get_path(path) for path in ("", "/own")] == [f"{prefix}/run_job/", f"{prefix}/run_job/own"]
    for ttl in 600, None:
        run.create_path_if_not_exists(run.get_path("own/"), ttl)
    directory = run.client.get(run.get_path("own"))
    assert directory.dir
    assert 500 < directory.ttl <= 600
    run.client.write(run.get_path("key"), "")
    with pytest.raises(etcd.EtcdNotDir):
        run.create_path_if_not_exists(run.get_path("key/below"))


@pytest.mark.ci
def test_a_key_is_renewed_until_the_event_is_set(side, create):
    run = create(side.handler.EtcdRendezvous)
    key = run.client.write(run.get_path("own"), "value", ttl=600).key
    stop = run.setup_lease_renewal(key, 3)
    assert wait_until(lambda: run.client.get(key).ttl <= 3, 30)
    first = run.client.get(key).modifiedIndex
    assert wait_until(lambda: run.client.get(key).modifiedIndex > first, 30)
    stop.set()
    assert wait_until(lambda: key not in run.client, 30)
