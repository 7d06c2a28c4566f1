"""Fairness for the register: etcd answers each client's requests. Calls and faults need never happen."""

from functools import partial

from rallypoint.model.register.operation import TABLE
from rallypoint.model.relation import answered_steps

steps = partial(answered_steps, TABLE)
