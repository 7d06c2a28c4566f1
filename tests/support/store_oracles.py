"""Turns the calls of a store and of a backend into the atomic operations that their specifications allow.

Each exception that the manual names is in one place here, with the word "exception" in its docstring.
"""

import math
from datetime import timedelta
from functools import partial

from store_specification import BLOCKS, EMPTY, NO_NUMBER, DictStore, Register, Write
from torch.distributed import DistStoreError
from torch.distributed.elastic.rendezvous import RendezvousConnectionError, RendezvousParameters

from rallypoint.testing.calls.machine import OBSERVER, CallMachine
from rallypoint.testing.calls.wire import ATTEMPT_S, HISTORY_EVENTS, Request
from rallypoint.testing.linearizability import Operation

PYTORCH = "PyTorch"
"""The client that uses PyTorch's own classes. It gets no faults, because it is known not to survive them."""
AGENT = "B"
"""On v2, this client has the store of our agents. It reads many keys with one request, and writes them in any order."""
CLONE = "C"
PREFIX, RUN_ID, TTL_S = "/store", "run", 10**6
OLD_KEYS, FOREIGN_KEY = [f"torch.rendezvous.{RUN_ID}.0/{key}" for key in "ab"], f"torch.rendezvous.{RUN_ID}.1.0/a"
VANISHINGS = ("delete_state", "await_expiry")
WRITES = ("set", "add", "append", "compare_set", "delete_key", "discard", "queue_push", "queue_pop")
ANY_RESULT = object()


def is_creation(request):
    return "prevExist=false" in request.body


def has_created(call):
    return call.method == "set_state" and call.arguments[1] is None and bool(call.result) and call.result[2]


def has_missed_reply(call):
    return any(request.kind == "write" for request in call.unanswered)


def find_rivals(call, calls):
    """Return the other calls whose requests can have arrived during this one."""
    return [it for it in calls if it is not call and it.start <= call.end and (call.start <= it.end or it.late)]


def connect_python_etcd(module, endpoints, **options):
    host, port = endpoints[0].split(":")
    return module("etcd").Client(host, int(port), **options)


def split(call):
    """Return the atomic parts of a store's call, each as a method of ``DictStore``, its arguments, and its result.

    A call for several keys is one call for each key.
    """
    method, arguments, result = call.method, call.arguments, ANY_RESULT if call.error else call.result
    match method:
        case "multi_set":
            return [("set", pair, None) for pair in zip(*arguments, strict=True)]
        case "delete_many" | "discard_many":
            return [("discard", (key,), None) for key in arguments[0]]
        case "multi_get" | "read_many" if not call.error:
            part = "get" if method == "multi_get" else "read"
            return [(part, (key,), value) for key, value in zip(arguments[0], result, strict=True)]
        case "wait" | "check" if not call.error and (method == "wait" or result is True):
            return [("check", ([key],), True) for key in arguments[0]]
    return [(method, arguments, result)] if method in WRITES or not call.error else []


def split_writes(call):
    return split(call) if call.method in (*WRITES, "multi_set", "delete_many", "discard_many") else []


def find_key(method, arguments, _):
    """Return the only key or queue that a part of a call concerns, or None."""
    keys = arguments[0] if method == "check" else arguments[:1]
    return (method.startswith("queue"), *keys) if len(keys) == 1 else None


def written_keys(call):
    return {find_key(*part) for part in split_writes(call)}


def apply(method, arguments, result, state):
    store = DictStore(state)
    expected = getattr(store, method)(*arguments)
    return [store.state] if result is ANY_RESULT or (result == expected and type(result) is type(expected)) else []


def awaited_keys(call):
    return {"get": call.arguments[:1], "wait": call.arguments[0], "multi_get": call.arguments[0]}.get(call.method)


class StoreOracle(CallMachine):
    api = ""
    initial_state = DictStore().state

    def __init__(self):
        super().__init__()
        self.seen = {}
        """What the observer has last read from each key that a call may have written."""
        self.queues = {}
        self.observed_at = 0

    def connect(self, client, endpoints):
        module = self.testbed.module
        if client.startswith(PYTORCH):
            store = module("torch.distributed.elastic.rendezvous.etcd_store").EtcdStore
            return store(connect_python_etcd(module, endpoints), PREFIX, timedelta(seconds=self.timeout))
        return self.open_store(client, self.open_http(endpoints))

    def connect_and_learn_members(self, client, endpoint):
        if self.api == "v2" and client.startswith(CLONE):
            return self.open_store(client, connect_python_etcd(self.testbed.module, [endpoint], allow_reconnect=True))
        http = self.open_http([endpoint])
        http.check(PREFIX, math.inf)
        http.learn_members()
        self.testbed.wire.connected.add(client)
        return self.open_store(client, http)

    def open_http(self, endpoints):
        module = self.testbed.module
        access = module("rallypoint.impl.transport.etcd_access").access_to(",".join(endpoints), "http", {})
        if self.api == "v2":
            return module("rallypoint.impl.transport.etcd_http").EtcdHttp(access)
        return module("rallypoint.impl.transport.etcd3_http").Etcd3Http(access)

    def open_store(self, client, http):
        module = self.testbed.module
        if self.api == "v2" and client.startswith(AGENT):
            http = module("rallypoint.impl.etcd.rendezvous").AgentKeyValue(http, PREFIX)
        store = module("rallypoint.impl.etcd_store").EtcdStore(http, PREFIX, timedelta(seconds=self.timeout))
        return store.clone() if client.startswith(CLONE) else store

    def perform(self, call, store):
        """Make a call. The two errors that only tell what the store holds count as results."""
        if call.method == "wait":
            keys, seconds = call.arguments
            return store.wait(keys, seconds and timedelta(seconds=seconds))
        try:
            result = super().perform(call, store)
        except ValueError:
            if call.method != "add" or call.client.startswith(PYTORCH):
                raise
            return NO_NUMBER
        except DistStoreError as error:
            if call.method != "queue_pop" or "queue is empty" not in str(error):
                raise
            return EMPTY
        return sorted(result) if call.method == "list_keys" else result

    def leave_leftovers(self):
        self.ask("multi_set", ["a", "ab?", "left over"], [b"1", b"2", b""])

    def observe(self):
        """Read what the calls may have written since the last time."""
        since, self.observed_at = self.observed_at, self.testbed.now
        writes = [part for call in self.calls if call.end >= since or call.late for part in split_writes(call)]
        if keys := sorted({arguments[0] for method, arguments, _ in writes if not method.startswith("queue")}):
            self.seen.update(zip(keys, self.ask("read_many", keys) or (), strict=False))
        for key in sorted({arguments[0] for method, arguments, _ in writes if method.startswith("queue")}):
            self.queues[key] = self.ask("queue_len", key)

    def end_waits(self):
        self.ask("list_keys")
        self.ask("read_many", list(self.seen))
        for key, length in list(self.queues.items()):
            for _ in range(length or 0):
                self.ask("queue_pop", key, False)
        for call in self.running_calls():
            if call.method == "queue_pop":
                self.ask("queue_push", call.arguments[0], b"last")
            for key in (call.arguments and awaited_keys(call)) or ():
                self.ask("compare_set", key, b"", b"last")

    def clean_up(self):
        """``discard_many`` is only for keys that no late request can write."""
        method = "delete_many" if any(call.late for call in self.calls) else "discard_many"
        self.ask(method, [key for key, value in self.seen.items() if value is not None])

    def explain(self, call):
        earlier, effect = None, partial(self.apply_in_pytorch, call) if call.client.startswith(PYTORCH) else apply
        for part in split(call):
            if part[0] in WRITES:
                write = call.as_operation(partial(effect, *part), after=earlier, key=find_key(*part))
                earlier = None if self.api == "v2" and call.client.startswith(AGENT) else write
                yield write
            else:
                yield call.as_operation(partial(effect, *part), is_read=True, key=find_key(*part))

    def apply_in_pytorch(self, call, method, arguments, result, state):
        """The exception: to the ``check`` of PyTorch's store, a key that ours has deleted is still there."""
        if method == "check" and result is True:
            writes = (part for other in self.calls if other.start < call.end for part in split_writes(other))
            if any(part[0] in ("delete_key", "discard") and part[1][0] == arguments[0][0] for part in writes):
                return [state]
        return apply(method, arguments, result, state)

    def explain_delay(self, call, start):
        if call.method == "queue_pop" and call.arguments[1]:
            reason = "queue_pop", call.arguments, BLOCKS
        elif call.arguments and (keys := awaited_keys(call)):
            reason = "check", (keys,), False
        else:
            return None
        text = f"that {call} still waits at {start:.3f} s"
        return Operation(start, call.end, partial(apply, *reason), is_read=True, text=text, key=find_key(*reason))

    def is_timed(self, call):
        return not call.client.startswith(PYTORCH)

    def timeouts_of(self, call):
        if call.method == "wait":
            return (call.arguments[1] or self.timeout,) * 2
        keys = len(call.arguments[0]) if call.method in ("multi_set", "delete_many", "discard_many", "read_many") else 1
        return self.timeout, self.timeout * max(1, keys)

    def may_raise(self, call):
        """The exception: the v2 API may have forgotten whose write has changed a key."""
        is_in_doubt = self.api == "v2" and has_missed_reply(call) and "may or may not" in str(call.error)
        has_rival = any(written_keys(it) & written_keys(call) for it in find_rivals(call, self.calls))
        return is_in_doubt and has_rival and len(call.foreign_events) >= HISTORY_EVENTS


class BackendOracle(CallMachine):
    initial_state = Register()
    max_searched_states = math.inf

    def __init__(self):
        super().__init__()
        self.seen = [None]
        """The tokens that the observer has read."""

    def connect(self, client, endpoints):
        module = self.testbed.module
        backends = module("rallypoint.impl.etcd_rendezvous_backend")
        if client.startswith(PYTORCH):
            backend = module("torch.distributed.elastic.rendezvous.etcd_rendezvous_backend").EtcdRendezvousBackend
            return backend(connect_python_etcd(module, endpoints), RUN_ID, backends.STATE_PREFIX, TTL_S), None
        return backends.open_backend(self.parameters(",".join(endpoints)))

    def connect_and_learn_members(self, client, endpoint):
        self.testbed.wire.connected.add(client)
        return self.testbed.module("rallypoint.impl.etcd_rendezvous_backend").create_backend(self.parameters(endpoint))

    def parameters(self, endpoint):
        return RendezvousParameters("etcd-v2", endpoint, RUN_ID, 1, 2, read_timeout=self.timeout, ttl=TTL_S)

    def perform(self, call, backend_and_store):
        backend, store = backend_and_store
        if call.method == "delete_state":
            return self.testbed.send(Request("DELETE", f"/v2/keys/torch/elastic/rendezvous/{RUN_ID}"))
        if call.method == "await_expiry":
            return None
        return super().perform(call, backend if call.method.endswith("_state") else store)

    def leave_leftovers(self):
        self.ask("multi_set", [*OLD_KEYS, FOREIGN_KEY], [b""] * 3)

    def clean_up(self):
        if self.testbed.is_simulated:
            self.testbed.run_until(lambda: False, TTL_S + 1)
            self.ask("await_expiry")
            self.observe()

    def observe(self):
        """Read the state. The first round of a new one reuses a key of an earlier run's first round."""
        current = self.ask("get_state")
        if current and self.seen[-1] is None:
            self.ask("set", OLD_KEYS[0], b"new")
        self.ask("list_keys")
        if (token := current and current[1]) != self.seen[-1]:
            self.seen.append(token)

    def explain(self, call):
        if call.method in VANISHINGS:
            yield call.as_operation(lambda register: [register._replace(current=None)])
        elif call.method == "list_keys":
            yield call.as_operation(lambda register: [register] * self.are_leftovers_right(call), is_read=True)
        elif call.method == "get_state" and not call.error:
            yield call.as_operation(lambda register: [register] * (register.current == call.result), is_read=True)
        elif call.method == "set_state":
            is_token_unknown = call.error or self.may_miss_confirmation(call)
            yield call.as_operation(partial(self.write_unseen if is_token_unknown else self.write, call))
            yield from self.create_again(call)

    def are_leftovers_right(self, listing):
        """Our backend removes the keys of an earlier run of its id before it creates a state, and no other keys."""
        earlier, keys = [call for call in self.calls if call.end <= listing.start], set(listing.result)
        is_ours = any(has_created(call) for call in earlier if not call.client.startswith(PYTORCH))
        vanished_at = max((call.end for call in earlier if call.method in VANISHINGS), default=0)
        needed = {call.arguments[0] for call in earlier if call.method == "set" and call.start >= vanished_at}
        needed |= {FOREIGN_KEY for call in earlier[:1] if call.method == "multi_set"}
        return needed <= keys and not (is_ours and OLD_KEYS[1] in keys)

    def write(self, call, register):
        state, token = call.arguments
        if call.result is None or call.result[2] is False:
            is_current = register.current == (call.result and call.result[:2]) or self.sees_unconfirmed(call, register)
            return [register] * (not register.accepts(token) and is_current)
        return register.write(Write(token, state, call.result[1])) if call.result[0] == state else []

    def sees_unconfirmed(self, call, register):
        """The exception: PyTorch's backend can return a created state with the token from before its confirmation."""
        if not (call.client.startswith(PYTORCH) and call.result and register.current):
            return False
        return register.current[0] == call.result[0] and Write(None, *register.current) in register.writes

    def may_miss_confirmation(self, call):
        """The exception: a creator whose state has been replaced returns another stale token if its watch fails."""
        has_failed = call.unanswered or call.foreign_events or call.end - call.start >= ATTEMPT_S
        return has_created(call) and has_failed and any(request.kind == "watch" for request in call.requests)

    def write_unseen(self, call, register):
        """Return the registers after a write whose token only other calls may have learned."""
        state, token = call.arguments
        results = (other.result for other in self.calls if other.result and other.method.endswith("_state"))
        tokens = {("unseen", call.start, len(register.writes)), *(it[1] for it in results if it[0] == state)}
        return [after for new in tokens for after in register.write(Write(token, state, new))]

    def create_again(self, call):
        """The exception: a late creation succeeds if the state has come and vanished since the call began."""

        def create(register):
            return self.write_unseen(call, register) if register.writes else []

        vanishes = any(other.method in VANISHINGS and other.end > call.start for other in self.calls)
        if vanishes:
            yield from (Operation(call.start, None, create) for it in call.late if is_creation(it))

    def is_timed(self, call):
        return not call.client.startswith(PYTORCH)

    def may_raise(self, call):
        return isinstance(call.error, RendezvousConnectionError) and self.cannot_know(call)

    def cannot_know(self, call):
        """The exception: a reply was lost, and etcd may have forgotten the write that has replaced the token's state.

        Then ``set_state`` may raise. So may a creation if there is no state, because that may have come and vanished.
        """
        if call.method != "set_state" or not has_missed_reply(call):
            return False
        token, reads = call.arguments[1], (it for it in self.calls if it.method == "get_state" and not it.error)
        earlier = [it for it in reads if it.client == OBSERVER and it.end <= call.start]
        sighting = next((it for it in reversed(earlier) if it.result and it.result[1] == token), call)
        has_rival = any(it.method in ("set_state", *VANISHINGS) for it in find_rivals(call, self.calls))
        is_stale = sighting not in (call, earlier[-1])
        later = [it for it in self.calls if it.start >= call.end and not it.error]
        next_read = next((it for it in later if it.method == "get_state"), call)
        is_created_later = any(has_created(it) for it in later if it.start <= next_read.end)
        was_absent = next_read.result is None or is_created_later or any(map(is_creation, call.late))
        may_have_vanished = token is None and bool(call.error) and was_absent
        is_unknown = is_stale or has_rival or may_have_vanished
        return is_unknown and call.foreign_events.stop - sighting.foreign_events.start >= HISTORY_EVENTS
