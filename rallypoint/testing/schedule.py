"""What a test has done to one job, as data: saved with a failure, and read by ``rallypoint replay``."""

from __future__ import annotations

import json
from dataclasses import MISSING, dataclass, fields, is_dataclass
from enum import Enum
from typing import Any, TypeAlias

from rallypoint.testing.cluster import Fault, FaultKind, JobSpec, NodeSpec

FORMAT_VERSION = 2


@dataclass(frozen=True)
class Start:
    """Start a node."""

    name: str
    spec: NodeSpec = NodeSpec()  # noqa: RUF009


@dataclass(frozen=True)
class Wait:
    """Let time pass."""

    seconds: float


@dataclass(frozen=True)
class Settle:
    """Wait until all faults are over, and the job trains with all nodes that it has room for, or has ended.

    Meanwhile, start nodes as a job manager does: in place of a lost host of the store, and until there are MIN.
    """


@dataclass(frozen=True)
class Finish:
    """Let the workers come to the end of their training."""


class Method(str, Enum):
    JOIN = "next_rendezvous"
    COUNT_WAITING = "num_nodes_waiting"
    IS_CLOSED = "is_closed"
    LEAVE = "leave"
    CLOSE = "set_closed"
    SHUTDOWN = "shutdown"


@dataclass(frozen=True)
class Call:
    """Call a method of an idle bare handler. The requests of ``next_rendezvous`` are held at its gate."""

    node: str
    method: Method
    timeout_s: float = 0
    """If it is not 0, the argument of our ``next_rendezvous``."""


class Until(str, Enum):
    REQUEST = "request"
    WRITE = "write"
    WAIT = "wait"


@dataclass(frozen=True)
class Advance:
    """Let a bare handler go on until its next request, until its next write, or until it waits or returns."""

    node: str
    until: Until


@dataclass(frozen=True)
class Recover:
    """End the pause of a bare handler, its cut from the store, or a hang. For these nodes, they have no duration."""

    node: str
    kind: FaultKind


@dataclass(frozen=True)
class Race:
    """Let all bare handlers run at once, as their agents would, until they have completed a round."""


@dataclass(frozen=True)
class Reuse:
    """If the run is closed, end all bare handlers and wait until it expires, so that new ones can use its id."""


@dataclass(frozen=True)
class Ask:
    """Call each method of a bare handler that only reads, and use its last store. It may be in ``next_rendezvous``."""

    node: str


@dataclass(frozen=True)
class Leave:
    """Let a bare handler leave. If it is in ``next_rendezvous``, that is interrupted as by Ctrl-C."""

    node: str


@dataclass(frozen=True)
class AwaitTimeout:
    """Let a bare handler that joins with a timeout go on alone, until its call ends."""

    node: str


@dataclass(frozen=True)
class AwaitKey:
    """Let a member's worker wait for a key in the store of its round, while the next steps go on.

    A later ``Ask`` of that node sets the key if the round is still whole.
    """

    node: str
    timeout_s: float


@dataclass(frozen=True)
class Idle:
    """Let time pass after ``Settle``, while no member joins again."""

    seconds: float


class Ending(str, Enum):
    SET_CLOSED = "set_closed"
    SHUTDOWN = "shutdown"
    SHUTDOWN_ON_ERROR = "shutdown on error"
    """``shutdown`` while an exception of the agent itself is handled."""
    SHUTDOWN_ON_FAILURE = "shutdown on failed workers"
    SUCCEEDED = "succeeded"
    FAILED = "failed"
    LEAVE = "leave"


@dataclass(frozen=True)
class End:
    """Let a bare handler in any role call ``set_closed``, ``shutdown``, ``leave``, or ``end_job`` with an outcome.

    If the node waits in ``next_rendezvous``, its second thread calls ``leave`` and a plain ``shutdown``. Before the
    other calls, it is interrupted. A node that joins after ``leave`` or ``shutdown`` creates a new handler.
    """

    node: str
    how: Ending


@dataclass(frozen=True)
class Delay:
    """Keep the first ``attempts`` of a bare handler's next ``writes`` in the network, and reset their connections.

    The first attempt arrives when ``Advance`` has taken the node ``lag`` writes further, of which the first is the
    retry that succeeds. Each other attempt arrives one write after the attempt before it.
    """

    node: str
    writes: int
    lag: int
    attempts: int = 1


@dataclass(frozen=True)
class Deliver:
    """Let etcd perform all writes whose senders have given up on them, however long ago."""


class Act(str, Enum):
    """What a bare handler does in a race."""

    JOIN = "next_rendezvous"
    COUNT_WAITING = "num_nodes_waiting"
    IS_CLOSED = "is_closed"
    LEAVE = "leave"
    ADD = "count_in_store"
    PUBLISH = "store_extra_data"
    LOAD = "load_extra_data"
    RENEW = "renew"
    """It makes no call, and only keeps its lease."""
    CLOSE = "set_closed"
    SHUTDOWN = "shutdown"
    SUCCEEDED = "succeeded"
    """``end_job`` with this outcome."""
    FAILED = "failed"


@dataclass(frozen=True)
class Begin:
    """Let a bare handler begin a call, and go on until that ends, waits, or has a request that is held.

    ``faults`` has texts of ``gates/faults.py``, joined by commas. The first one lets ``skipped`` requests of its
    kind pass, and each other one strikes the next request of its kind.
    """

    node: str
    call: Act
    faults: str = ""
    skipped: int = 0
    losses: str = "reset"
    """What a simulated node sees of a lost message: a value of ``Symptom`` in ``gates/faults.py``."""
    entry: str = "a=1"
    """The key and the value of the extra data that the call is about."""


@dataclass(frozen=True)
class Proceed:
    """Count one step for the requests that are held, and release those that are due."""


@dataclass(frozen=True)
class Conclude:
    """Release all requests that are held, let the calls end except for the joins, and check their results."""


@dataclass(frozen=True)
class Overtake:
    """Hold the ``request`` with this number of a bare handler's call, while its ``rival`` makes a whole call."""

    node: str
    call: Act
    request: int
    rival: str
    rival_call: Act


CallingStep: TypeAlias = Call | Ask | Leave | AwaitTimeout | AwaitKey | Idle | End | Overtake
RacingStep: TypeAlias = Begin | Proceed | Conclude
HandlerStep: TypeAlias = CallingStep | RacingStep | Advance | Recover | Race | Reuse | Delay | Deliver
Step: TypeAlias = Start | Fault | Wait | Settle | Finish | HandlerStep


@dataclass(frozen=True)
class Schedule:
    """One job. After its last step it settles, finishes and settles again.

    ``policies`` says whether rallypoint's own rules are checked, beside those of every rendezvous. ``only`` names the
    invariants to check, if not all.
    """

    job: JobSpec
    steps: tuple[Step, ...] = ()
    is_simulated: bool = True
    policies: bool = True
    only: tuple[str, ...] = ()

    def dumps(self) -> str:
        """Return one line of JSON."""
        steps = [{type(step).__name__.lower(): _to_json(step)} for step in self.steps]
        cluster = "simulated" if self.is_simulated else "real"
        head = {"version": FORMAT_VERSION, "cluster": cluster, "job": _to_json(self.job)}
        checks = {"policies": self.policies, "only": self.only}
        return json.dumps({**head, **checks, "steps": steps})


def describe_step(step: Step) -> str:
    """Return one line for a person to read."""
    given = _to_json(step)
    given.update(given.pop("spec", {}))
    words = [str(given.pop(name)) for name in ("kind", "name", "node", "method") if name in given]
    if not isinstance(step, Fault):
        words.insert(0, type(step).__name__.lower())
    return " ".join([*words, *(f"{name}={value}" for name, value in given.items())])


def _to_json(value: Any) -> Any:
    """Leave out the fields that have their default."""
    if is_dataclass(value):
        given = (
            field for field in fields(value) if field.default is MISSING or getattr(value, field.name) != field.default
        )
        return {field.name: _to_json(getattr(value, field.name)) for field in given}
    return value.value if isinstance(value, Enum) else value
