"""What a run of the machine does, step by step, as a value: it is drawn, shrunk, printed and played again.

May live here: the script, and its JSON form (the file that ``rallypoint replay`` reads). Must not live here: processes,
servers or hypothesis.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Any

OURS, UPSTREAM = "ours", "upstream"
KINDS = (OURS, UPSTREAM)
MOST = 64  # workers that run at a time
MOMENTS = ("before", "after", "member", "grouped")
LATEST = 99  # of each of them, at which a worker can be doomed
APIS = {"v2": "rallypoint-etcd", "v3": "rallypoint-etcd3"}

ON_WORKERS: dict[str, tuple[str, ...]] = {
    "meet": (),
    "advance": ("request", "write", "end"),
    "lose_reply": ("1", "2", "3", "4", "5", "6"),
    "lose_request": (),
    "delay": (),
    "cut": (),
    "isolate": (),
    "reconnect": (),
    "look": (),
    "leave": (),
    "close": (),
    "shutdown": (),
    "kill": (),
    "stop": (),
    "resume": (),
    "expire_lease": (),
}
"""Steps of one worker, with the words that they take.

"meet": call next_rendezvous. "advance": let it make one request, or those up to its next write, or all until it waits.
"lose_reply": of the so-manieth write from now. "lose_request": the one that it stands before. "delay": the reply to its
next request. "cut": its connections, once; "isolate", "reconnect": until further notice. "look": num_nodes_waiting.
"stop", "resume": SIGSTOP, SIGCONT. "expire_lease": its keep-alive, or its place in the queue, before its TTL.
"""

ON_ALL: dict[str, tuple[str, ...]] = {
    "start": KINDS,
    "start_doomed": tuple(f"{moment} {count + 1}" for moment in MOMENTS for count in range(LATEST)),
    "run": (),
    "wait": (),
    "expire": ("document", "directory"),
    "restart": (),
    "kill_leader": (),
    "clear_history": (),
    "reuse": (),
}
"""Steps of the whole job. "start": one more worker, which meets. "wait": longer than the TTL of a keep-alive.

"start_doomed": one of ours that is killed "before" or "after" its so-manieth request, or when it is a "member", or has
proved its group ("grouped"), for the so-manieth time. "run": all go on at once, as agents do, until they have met.
"restart": of the server; a TCPStore comes back empty.
"expire": a key that has a TTL, before it. "clear_history": so many events that a watch from before has lost its place.
"reuse": all processes are gone, the life time of the closed mark is over, and the run id is used again.
"""


@dataclass(frozen=True, slots=True)
class Step:
    """One step. A worker's number is its place in the order of starting; a step that cannot be taken does nothing."""

    do: str
    worker: int | None = None
    word: str = ""

    def __post_init__(self) -> None:
        words = (ON_ALL if self.worker is None else ON_WORKERS).get(self.do)
        if words is None or self.word not in (words or ("",)):
            raise ValueError(f"not a step: {self}")
        if self.worker is not None and (type(self.worker) is not int or self.worker < 0):
            raise ValueError(f"not a step, a node is a whole number from 0 on: {self}")

    def __str__(self) -> str:
        return " ".join(str(part) for part in (self.do, self.worker, self.word) if part not in (None, ""))


@dataclass(frozen=True, slots=True)
class Script:
    """A job and what is done to it. ``members``: of the etcd that it runs on, 1 or 3.

    ``fault``: of ``faults.py``, planted in our workers. ``backend``: as torchrun names it. ``last_call`` in seconds.
    """

    min_workers: int
    max_workers: int
    steps: tuple[Step, ...] = ()
    members: int = 1
    fault: str | None = None
    backend: str = APIS["v2"]
    last_call: int = 0

    def __post_init__(self) -> None:
        _whole(self.min_workers, self.max_workers, self.members, self.last_call)
        if not 1 <= self.min_workers <= min(self.max_workers, MOST) or self.members not in (1, 3):
            raise ValueError(f"not a schedule, it is for 1 to {MOST} nodes and 1 or 3 members: {self}")
        if not isinstance(self.fault, str | None) or not isinstance(self.backend, str):
            raise ValueError("not a schedule: its backend is a name, and its fault a name or null")

    def then(self, *steps: Step) -> Script:
        return replace(self, steps=(*self.steps, *steps))

    @property
    def kinds(self) -> set[str]:
        """Of the workers that it starts."""
        return {step.word if step.do == "start" else OURS for step in self.steps if step.do.startswith("start")}


def arrival(number: int, gap: int, fate: str) -> list[Step]:
    """Worker ``number`` starts when the one before it has made ``gap`` requests. ``fate``: its doom, or ""."""
    before = [Step("advance", number - 1, "request")] * min(gap, LATEST) if number else []
    return [*before, Step("start_doomed", word=fate) if fate else Step("start", word=OURS)]


def dumps(script: Script) -> str:
    """One line of JSON, in which a step is a few words: "advance 0 write"."""
    names = ("backend", "min_workers", "max_workers", "last_call", "members", "fault")
    return json.dumps({**{name: getattr(script, name) for name in names}, "steps": [*map(str, script.steps)]})


def loads(text: str) -> Script:
    """The inverse of ``dumps``, also of earlier releases. Raises ValueError for anything else."""
    try:
        data = json.loads(text)
        if "steps" not in data:
            return _of_entries(**data)
        if not isinstance(data["steps"], list):
            raise TypeError("its steps are a list")
        return Script(**{**data, "steps": tuple(_steps(data["steps"]))})
    except (TypeError, json.JSONDecodeError) as error:
        raise ValueError(f"not a schedule: {str(error).rpartition('() ')[2]}") from error


def _of_entries(min_workers: int, max_workers: int, entries: Any, last_call: int, fault: Any, api: str) -> Script:
    """The form that names only when each worker arrives, and when it is killed."""
    if not entries or api not in APIS:
        raise ValueError(f"not a schedule: it has entries, and its api is one of {', '.join(APIS)}")

    def fate(moment: str, count: int) -> str:
        _whole(count)
        return f"{moment} {min(count, LATEST)}"

    def steps_of(number: int, /, gap: int, kill: Any) -> list[Step]:
        _whole(gap)
        return arrival(number, gap, "" if kill is None else fate(**kill))

    steps = tuple(step for number, entry in enumerate(entries) for step in steps_of(number, **entry))
    return Script(min_workers, max_workers, steps, 1, fault, APIS[api], last_call)


def _whole(*numbers: object) -> None:
    if any(type(number) is not int or number < 0 for number in numbers):
        raise ValueError(f"not a schedule, its sizes and counts are whole numbers from 0 on: {numbers}")


def _steps(texts: Iterable[Any]) -> Iterable[Step]:
    for text in texts:
        if not isinstance(text, str) or not text.split():
            raise ValueError(f"not a step: {text!r}")
        do, *rest = text.replace("restart_etcd", "restart").split(" ")  # its name in earlier releases
        if do not in ON_WORKERS:
            yield Step(do, None, " ".join(rest))
        elif rest and rest[0].isdecimal():
            yield Step(do, int(rest[0]), " ".join(rest[1:]))
        else:
            raise ValueError(f"not a step, it names no node: {text!r}")
