"""The test harness for bare handlers reads schedules, and knows what the requests of a node mean."""

from pathlib import Path
from types import SimpleNamespace

import pytest
from handler_jobs import ETCD, schedule

from rallypoint.model.etcd import store as etcd
from rallypoint.testing.cluster import JobSpec, NodeKind
from rallypoint.testing.handlers.etcd import EtcdProtocol, ends_long_poll
from rallypoint.testing.handlers.gate import AppliedWrite
from rallypoint.testing.handlers.node import HandlerNode
from rallypoint.testing.proxies.proxy import Exchange
from rallypoint.testing.schedule_reader import load_schedule
from rallypoint.testing.traces.record import MEET, Record

OURS, PYTORCH = NodeKind.HANDLER, NodeKind.PYTORCH_HANDLER
JOB = JobSpec(ETCD, 1, 3, kind=OURS)
STATE_KEY = "/p/run_x/rdzv/active_version"
OLD = '{"min_workers": 1, "max_workers": 2, "members": 1, "fault": null, "steps": ["start ours", "advance 0 end"]}'
NEW = schedule((1, 2), "start_doomed member 1, stop 0").dumps()


@pytest.mark.parametrize(
    ("text", "field"),
    [
        *(
            (OLD.replace("advance 0 end", it), "steps[1]")
            for it in ("advance 0", "advance end", "kill 0 now", "fly 0", "")
        ),
        (OLD.replace("start ours", "start theirs"), "steps[0]"),
        (OLD.replace("start ours", "start 0 ours"), "steps[0]"),
        (OLD.replace('"advance 0 end"', "7"), "steps[1]"),
        (OLD.replace('"members": 1', '"members": 2'), "members"),
        (OLD.replace('"members": 1', '"members": 3.0'), "members"),
        (OLD.replace('"min_workers": 1', '"min_workers": 3'), "min_"),
        (OLD.replace('1, "max_workers": 2', '65, "max_workers": 65'), "min_"),
        (OLD.replace('"min_workers": 1', '"min_workers": true'), "min_workers"),
        (OLD.replace("null", "1"), "fault"),
        (OLD.replace("members", "memberz"), "memberz"),
        (NEW.replace('"version": 2', '"version": 3'), "version"),
        (NEW.replace("real", "simulated").replace(ETCD, "rallypoint-c10d"), "cluster"),
        (NEW.replace("handler", "agent", 1), "steps[0].start.spec.kind"),
        (NEW.replace("handler", "agent"), "steps[2]"),
        (NEW.replace("joined", "sometime"), "steps[1].fault.within"),
        (NEW.replace("next_rendezvous", "serve"), "steps[2].call.method"),
        (NEW.replace('"pause"', '"pause", "seconds": 3'), "steps[3].fault.seconds"),
        (NEW.replace('"pause"', '"pause", "at_request": 3'), "steps[3].fault.at_request"),
    ],
    ids=lambda text: text if len(text) < 40 else "",
)
def test_an_error_in_a_schedule_names_its_field(text, field):
    with pytest.raises(ValueError, match=field.replace("[", r"\[")):
        load_schedule(text)


def new_node(kind=OURS):
    return HandlerNode("A", kind)


def protocol():
    return EtcdProtocol(SimpleNamespace(prefix="/p"), "x", JOB)


def request(key, method="PUT", **form):
    return Exchange(0, method, f"/v2/keys{key}", key, form)


def test_only_the_requests_of_the_protocol_are_ordered():
    is_ordered, ours, theirs = protocol().is_ordered, new_node(), new_node(PYTORCH)
    assert is_ordered(theirs, request(STATE_KEY, prevExist="false"))
    assert is_ordered(theirs, request("/p/run_x/rdzv/v_1", prevExist="false", dir="true"))
    assert not is_ordered(theirs, request("/p/run_x/rdzv/version_counter", prevExist="false"))
    assert is_ordered(ours, request("/p/run_x/rdzv/version_counter", prevExist="false"))
    assert not is_ordered(ours, request("/p/run_x/rdzv/v_1/kv/MASTER_ADDR"))
    assert not is_ordered(ours, request("/p/run_x/rdzv/v_1/alive_a", refresh="true"))


def test_what_ends_a_long_poll():
    directory = request("/p/rdzv", "GET", wait="true", recursive="true", waitIndex="7")
    assert ends_long_poll(directory, "/p/rdzv/v_1/alive_a", 7)
    assert not ends_long_poll(directory, "/p/rdzv/v_1/alive_a", 6)
    key = request(STATE_KEY, "GET", wait="true", waitIndex="7")
    assert ends_long_poll(key, "/p/run_x", 9)  # The key is removed with its directory.
    assert not ends_long_poll(key, "/p/run_x/rdzv/v_1", 9)


@pytest.mark.parametrize("key", ["/p/v_1/rank_0", "/p/v_1/waiter_a", STATE_KEY])
def test_leases_are_known_by_their_names(key):
    facts = protocol().note_write(new_node(), AppliedWrite(request(key), b'"modifiedIndex":7'))
    assert facts.get("lease") == (None if key == STATE_KEY else key)


def test_a_write_without_a_reply_is_placed_by_what_it_wrote():
    run, counter, file = protocol(), "/p/run_x/rdzv/version_counter", Path("trace")
    exchange = request(counter, value="350", prevValue="348")
    run.note_write(new_node(), AppliedWrite(exchange, b'"modifiedIndex":350', {file: 4}))
    requests = [etcd.Cas(counter, "348", "350"), etcd.Create(counter, "348"), *[etcd.Cas(counter, "348", "350")] * 2]
    history = [Record(number, MEET, each, None, 0) for number, each in enumerate(requests)]
    source = SimpleNamespace(path=file, history=history, lines=[3, 5, 7, 9])
    assert [item.index for item in run.complete_trace(source)] == [0, 0, 350, 0]
