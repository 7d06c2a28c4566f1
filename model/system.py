"""The name under which earlier releases had ``rallypoint.model.etcd.system``; programs import it."""

from rallypoint.model.etcd.system import Budget, Config, State, Step, document, initial, steps

__all__ = ["Budget", "Config", "State", "Step", "document", "initial", "steps"]
