"""The name under which earlier releases had ``rallypoint.model.etcd.system``; programs import it."""

from rallypoint.model.etcd.system import Budget, Config, History, State, document, environment, initial, moves
from rallypoint.model.relation import Event, Move, Step, steps

__all__ = ["Budget", "Config", "History", "State", "document", "environment", "initial", "moves"]
__all__ += ["Event", "Move", "Step", "steps"]
