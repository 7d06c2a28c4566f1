"""Fairness for the store: etcd answers each client's requests. Calls and faults need never happen."""

from functools import partial

from rallypoint.model.relation import answered_steps
from rallypoint.model.store.operation import TABLE

steps = partial(answered_steps, TABLE)
