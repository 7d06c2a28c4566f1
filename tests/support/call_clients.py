"""How the clients of a store and of a backend connect and call, and what the observer reads after each step."""

import math
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

from call_history import OBSERVER
from call_machine_base import CLIENTS, CallMachine
from store_oracles import (
    AGENT,
    FOREIGN_KEY,
    OLD_KEYS,
    PYTORCH,
    RUN_ID,
    VANISHINGS,
    BackendOracle,
    StoreOracle,
    awaited_keys,
    split_writes,
)
from store_specification import EMPTY, NO_NUMBER
from torch.distributed import DistStoreError
from torch.distributed.elastic.rendezvous import RendezvousParameters

from rallypoint.impl.etcd_store import EtcdStore
from rallypoint.impl.store.v2 import AgentKeyValue

CLONE = "C"
"""This client has a clone of a store, and passes its arguments in the other types that a store takes."""
PREFIX = "/store"
LONGEST_DELAY_S = 3400
"""On the v2 API, the manual lets no request be delayed for more than an hour."""
TTL_HOURS = 250
"""The backend's state lives for longer than all the shorter skips of one example together."""


def connect_python_etcd(module, endpoints, **options):
    host, port = endpoints[0].split(":")
    return module("etcd").Client(host, int(port), **options)


def _respell(argument):
    """Turn text into bytes, and bytes into text or a bytearray."""
    if isinstance(argument, list):
        return list(map(_respell, argument))
    if isinstance(argument, bytes):
        return argument.decode() if argument.isascii() else bytearray(argument)
    return argument.encode() if isinstance(argument, str) else argument


class StoreClients(CallMachine):
    def __init__(self):
        super().__init__()
        self.seen = {}
        """What the observer has last read from each key that a call may have written."""
        self.queues = {}
        self.observed_at = 0

    @property
    def bounds_delays(self):
        return self.api == "v2"

    def create_oracle(self):
        return StoreOracle(self.calls, self.timeout, self.api)

    def connect(self, client, endpoints):
        module = self.testbed.module
        if client.startswith(PYTORCH):
            store = module("torch.distributed.elastic.rendezvous.etcd_store").EtcdStore
            return store(connect_python_etcd(module, endpoints), PREFIX, timedelta(seconds=self.timeout))
        return self.open_store(client, self.open_http(endpoints))

    def connect_and_learn_members(self, client, endpoint):
        """Like ``connect``, for a client that asks etcd for its other members."""
        if self.api == "v2" and client.startswith(CLONE):
            return self.open_store(client, connect_python_etcd(self.testbed.module, [endpoint], allow_reconnect=True))
        http = self.open_http([endpoint])
        http.check(PREFIX, math.inf)
        http.learn_members()
        self.testbed.connected.add(client)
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
        if not client.startswith(CLONE):
            return store
        clone = store.clone()
        store.set_timeout(timedelta(seconds=1))  # The clone must keep its own.
        return clone

    def perform(self, call, store):
        """Make a call. The two errors that only tell what the store holds count as results."""
        is_clone = call.client.startswith(CLONE) and not self.is_real
        arguments = map(_respell, call.arguments) if is_clone else call.arguments
        if call.method == "wait":
            keys, seconds = arguments
            return store.wait(keys, seconds and timedelta(seconds=seconds))
        try:
            result = getattr(store, call.method)(*arguments)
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
        """Read everything, and write what the running calls wait for."""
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
        """Delete all keys, so that late requests find the world as it was at first, and as late as they may come.

        ``discard_many`` is only for keys that no late request can write.
        """
        keys = [key for key, value in self.seen.items() if value is not None]
        if any(call.late for call in self.calls):
            for key in keys:
                self.ask("delete_key", key)
            self.wait_for(max(0, LONGEST_DELAY_S - self.testbed.now) * self.testbed.is_simulated)
        else:
            self.ask("discard_many", keys)


class RoundClients(StoreClients):
    """The clients are the nodes of one round on a real etcd, and use the stores that their handlers have returned."""

    create_handler = None
    own_keys = ()
    """How the keys begin that the handler itself writes into the store."""

    def __init__(self):
        super().__init__()
        self.stores = {}

    def leave_leftovers(self):
        """Form a round whose store must be empty, although another run and an earlier round have written."""
        for run_id, names in (f"{RUN_ID}1", [OBSERVER]), (RUN_ID, [*CLIENTS, OBSERVER]):
            nodes = [self._start_node(run_id, name, len(names)) for name in names]
            earlier = self._join(nodes)[-1]
            earlier.multi_set(["a", "ab?"], [b"1", b"2"])
        self.stores = dict(zip(names, self._join(nodes), strict=True))
        earlier.set("b", b"late")

    def name_caller(self, client):
        return super().name_caller(client)[0]

    def connect(self, client, endpoints):
        store = self.stores[client]
        if client == AGENT and self.api == "v2" and isinstance(store, EtcdStore):
            store = EtcdStore(AgentKeyValue(store.client, store.prefix), store.prefix)
        store.set_timeout(timedelta(seconds=self.timeout))
        return store

    def perform(self, call, store):
        """The ``PrefixStore`` of the dynamic handler shares its store with other rounds, and lacks some methods."""
        if self.own_keys and call.method.endswith("_keys"):
            keys = sorted(key for key in store.list_keys() if not key.startswith(self.own_keys))
            return keys if call.method == "list_keys" else len(keys)
        if not hasattr(store, call.method):
            return getattr(store.underlying_store, call.method)([f"{store.prefix}/{key}" for key in call.arguments[0]])
        return super().perform(call, store)

    def _start_node(self, run_id, name, size):
        options = {"timeout": self.timeout, **self.options}
        parameters = RendezvousParameters(
            "etcd", self.endpoints_of(name)[0], run_id, size, size, "127.0.0.1", **options
        )
        handler = type(self).create_handler(parameters)
        self.testbed.resources.callback(handler.shutdown)
        return handler

    def _join(self, nodes):
        with ThreadPoolExecutor() as pool:
            return list(pool.map(lambda handler: handler.next_rendezvous().store, nodes))


class BackendClients(CallMachine):
    def __init__(self):
        super().__init__()
        self.seen = [None]
        """The tokens that the observer has read."""

    def create_oracle(self):
        return BackendOracle(self.calls, self.timeout)

    def connect(self, client, endpoints):
        module = self.testbed.module
        backends = module("rallypoint.impl.etcd_rendezvous_backend")
        if client.startswith(PYTORCH):
            backend = module("torch.distributed.elastic.rendezvous.etcd_rendezvous_backend").EtcdRendezvousBackend
            return backend(
                connect_python_etcd(module, endpoints), RUN_ID, backends.STATE_PREFIX, TTL_HOURS * 3600
            ), None
        return backends.open_backend(self.parameters(",".join(endpoints)))

    def connect_and_learn_members(self, client, endpoint):
        self.testbed.connected.add(client)
        return self.testbed.module("rallypoint.impl.etcd_rendezvous_backend").create_backend(self.parameters(endpoint))

    def parameters(self, endpoint):
        return RendezvousParameters("etcd-v2", endpoint, RUN_ID, 1, 2, read_timeout=self.timeout, ttl=TTL_HOURS * 3600)

    def perform(self, call, backend_and_store):
        backend, store = backend_and_store
        if call.method == "delete_state":
            self.testbed.etcd.delete(f"/torch/elastic/rendezvous/{RUN_ID}")
        if call.method in VANISHINGS:
            return None
        return super().perform(call, backend if call.method.endswith("_state") else store)

    def leave_leftovers(self):
        self.ask("multi_set", [*OLD_KEYS, FOREIGN_KEY], [b""] * 3)

    def end_waits(self):
        """Do nothing, because no call of a backend waits."""

    def clean_up(self):
        if self.testbed.is_simulated:
            self.let_state_expire()

    def let_state_expire(self):
        self.skip_hours(TTL_HOURS + 1)
        self.ask("await_expiry")
        self.observe()

    def observe(self):
        """Read the state. If it is new, write a key that an earlier run has also written, as a first round would."""
        current = self.ask("get_state")
        if current and self.seen[-1] is None:
            self.ask("set", OLD_KEYS[0], b"new")
        self.ask("list_keys")
        if (token := current and current[1]) != self.seen[-1]:
            self.seen.append(token)
