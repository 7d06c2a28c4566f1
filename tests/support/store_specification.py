"""What the calls of a store and of a backend mean. This shares no code with the product or its models."""

from typing import NamedTuple

BLOCKS = "blocks"
"""The result of a call that cannot return in this state."""
NO_NUMBER, EMPTY = "no number", "empty"
"""The results that stand for the errors of ``add`` and ``queue_pop``."""


class DictStore:
    """A store in one process, on which each call is atomic. ``state`` has its keys and its queues."""

    def __init__(self, state=((), ())):
        self.values, self.queues = map(dict, state)

    @property
    def state(self):
        return frozenset(self.values.items()), frozenset(self.queues.items())

    def set(self, key, value):
        self.values[key] = value

    def add(self, key, amount, wraps=True):
        """The total has 64 bits, as in ``TCPStore``. In PyTorch's ``EtcdStore``, it has any size."""
        try:
            total = int(self.values.get(key) or 0) + amount
        except ValueError:
            return NO_NUMBER
        total = (total + 2**63) % 2**64 - 2**63 if wraps else total
        self.values[key] = b"%d" % total
        return total

    def append(self, key, value):
        self.values[key] = self.values.get(key, b"") + value

    def compare_set(self, key, expected, desired):
        if self.values.get(key, b"") == expected:
            self.values[key] = desired
        return self.values.get(key, expected)

    def delete_key(self, key):
        return self.values.pop(key, None) is not None

    def discard(self, key):
        self.values.pop(key, None)

    def get(self, key):
        return self.values.get(key, BLOCKS)

    def read(self, key):
        return self.values.get(key)

    def check(self, keys):
        return all(key in self.values for key in keys)

    def list_keys(self):
        return sorted(self.values)

    def num_keys(self):
        return len(self.values)

    def queue_push(self, key, value):
        self.queues[key] = (*self.queues.get(key, ()), value)

    def queue_pop(self, key, block):
        if not (items := self.queues.get(key)):
            return BLOCKS if block else EMPTY
        self.queues[key] = items[1:]
        return items[0]

    def queue_len(self, key):
        return len(self.queues.get(key, ()))


class Write(NamedTuple):
    replaced_token: object
    state: bytes
    token: object


class Register(NamedTuple):
    """The state of a backend. Each write gets a token that no other write has had."""

    current: tuple[bytes, object] | None = None
    writes: frozenset[Write] = frozenset()

    def accepts(self, token):
        return token is None if self.current is None else token == self.current[1]

    def write(self, write):
        """Return the register after this write, in a list that is empty if the write cannot happen."""
        if not self.accepts(write.replaced_token) or any(write.token == other.token for other in self.writes):
            return []
        return [Register((write.state, write.token), self.writes | {write})]
