"""A member of the simulated etcd that hangs or lags does what a paused follower of a real etcd can do."""

import json
from contextlib import closing, suppress

import pytest

from rallypoint.testing.calls.real import RealTestbed
from rallypoint.testing.calls.simulated import SimulatedTestbed
from rallypoint.testing.calls.wire import Call, Request, Stall, Symptom

pytestmark = pytest.mark.ci
KEY, OLD, NEW = "a2V5", "b2xk", "bmV3"
FORM = {"Content-Type": "application/x-www-form-urlencoded"}
REQUESTS = {
    "v2 read": Request("GET", "/v2/keys/key?quorum=true"),
    "v2 read without a quorum": Request("GET", "/v2/keys/key"),
    "v2 watch": Request("GET", "/v2/keys/key?wait=true&waitIndex={index}"),
    "v3 read": Request("POST", "/v3/kv/range", json.dumps({"key": KEY})),
    "v3 serializable read": Request("POST", "/v3/kv/range", json.dumps({"key": KEY, "serializable": True})),
}


def write(testbed, value):
    testbed.send(Request("PUT", "/v2/keys/key", f"value={value}"))
    testbed.send(Request("POST", "/v3/kv/put", json.dumps({"key": KEY, "value": value})))


def start_request(testbed, name, request, seconds=30):
    """Send a request to member 1. The result of the call is the reply's text, or None if none comes in time."""
    call, clock = Call(name, "request", ()), testbed.module("time").monotonic
    host, port = testbed.endpoints(name, 1)[0].split(":")

    def ask():
        pool = testbed.module("rallypoint.impl.transport.connections").ConnectionPool(host, int(port), None)
        with closing(pool), suppress(TimeoutError):
            headers = FORM if request.method == "PUT" else {}
            reply = pool.ask(request.method, request.target, headers, request.body.encode(), clock() + seconds)
            call.result = reply.content.decode()
        call.end = testbed.now

    testbed.start_thread(call, ask)
    return call


def finish(testbed, call):
    testbed.run_until(lambda: call.has_ended, 60)
    return call.result


def ask_stalled_member(testbed, how):
    """Return whether each request gets the value that was written during the stall, and what a lost write does."""
    write(testbed, OLD)
    index = json.loads(finish(testbed, start_request(testbed, "first", REQUESTS["v2 read"])))["node"]["modifiedIndex"]
    testbed.stall_member(1, how, 60)
    write(testbed, NEW)
    calls = [
        start_request(testbed, name, it._replace(target=it.target.format(index=index + 1)))
        for name, it in REQUESTS.items()
    ]
    abandoned = start_request(testbed, "write", Request("PUT", "/v2/keys/late", "value=late"), seconds=0.3)
    outcome = {"the write is answered": finish(testbed, abandoned) is not None}
    testbed.recover_members()
    outcome |= {call.client: NEW in finish(testbed, call) for call in calls}
    watch = start_request(testbed, "last", Request("GET", f"/v2/keys/late?wait=true&waitIndex={index}"), seconds=10)
    return outcome | {"the write arrives": finish(testbed, watch) is not None}


def test_a_stalled_member():
    with closing(RealTestbed(3, Symptom.RESET)) as testbed:
        real = ask_stalled_member(testbed, Stall.HANGS)
    simulated = []
    for how in Stall.HANGS, Stall.LAGS:
        with closing(SimulatedTestbed(3, Symptom.RESET)) as testbed:
            simulated.append(ask_stalled_member(testbed, how))
    for name, outcome in real.items():
        assert outcome in [each[name] for each in simulated], name
    may_be_stale = {name for each in simulated for name in REQUESTS if not each[name]}
    assert may_be_stale == {"v2 read without a quorum", "v3 serializable read"}
