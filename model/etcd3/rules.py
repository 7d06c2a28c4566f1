"""The parameters of a run, and the names of its keys (``worker.py`` says what each is for)."""

from __future__ import annotations

from dataclasses import dataclass, fields

from rallypoint.model.job import check_bounds


@dataclass(frozen=True, slots=True)
class Rules:
    """The parameters of a run, and the decisions that safety or progress rests on.

    ``root``: what all its keys begin with, without trailing slash. TTLs in seconds; ``closed_ttl`` is how long a closed
    run stays closed. The rules are always on, but where a test shows that each is needed. The worker does not ask:
    ``variants.py`` replaces the functions that hold one.
    """

    min_workers: int
    max_workers: int
    root: str = ""
    keep_alive_ttl: float = 10
    closed_ttl: float = 7200
    one_document: bool = True  # who registers opens a version only if there is none
    unchanged_only: bool = True  # a write holds only for the document that its author has seen
    closed_checked: bool = True  # and only while the run is not closed
    all_confirm: bool = True  # a version is final when all members have confirmed this very list
    revision_numbers: bool = True  # versions are numbered by etcd's revision; a number of their own would start again
    bounds_agreed: bool = True  # only workers with the same bounds meet
    told_when_stale: bool = True  # a member of a version that is over is told so
    leased_document: bool = True  # the document goes when its leader does
    tended: bool = True  # rank 0 ends its version if a member is lost, and tells who waits
    lease_watched: bool = True  # a worker whose lease has run out starts over
    leave_at_once: bool = True  # nobody waits for the TTL of who has left
    asked_anew: bool = True  # a version counts on those only that have asked since it was opened
    closed_named: bool = True  # who closes the run says which version, and how its job has ended
    members_decide: bool = True  # who gives up closes nothing

    def __post_init__(self) -> None:
        check_bounds(self.min_workers, self.max_workers)


SWITCHES = tuple(field.name for field in fields(Rules) if field.type == "bool")


def run_prefix(rules: Rules) -> str:
    """The prefix of what everybody watches."""
    return rules.root + "/run/"


def root_prefix(rules: Rules) -> str:
    """The prefix of what the leader watches."""
    return rules.root + "/"


def version_key(rules: Rules) -> str:
    return rules.root + "/run/version"


def closed_key(rules: Rules) -> str:
    return rules.root + "/run/closed"


def worker_key(rules: Rules, name: str) -> str:
    return f"{rules.root}/workers/{name}"


def confirmed_key(rules: Rules, name: str) -> str:
    return f"{rules.root}/confirmed/{name}"
