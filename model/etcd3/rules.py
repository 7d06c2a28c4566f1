"""The parameters of a run, and the names of its keys. ``worker.py`` explains what each key is for."""

from __future__ import annotations

from dataclasses import dataclass, fields

from rallypoint.model.core.run import check_bounds


@dataclass(frozen=True, slots=True)
class Rules:
    """The parameters of a run, and one switch for each rule that safety or progress depends on.

    A real job has all rules switched on, and the node's code never reads a switch. A test switches one off to show what
    it prevents: ``variants.py`` then replaces the functions that implement it. Traces store these fields by name.
    """

    min_workers: int
    """The smallest number of nodes in a round: MIN of ``--nnodes=MIN:MAX``."""
    max_workers: int
    """The largest number of nodes in a round."""
    root: str = ""
    """The prefix of all keys of the run, without a trailing slash."""
    keep_alive_ttl: float = 10
    """The TTL of a node's lease, in seconds."""
    closed_ttl: float = 7200
    """For how many seconds a closed run stays closed."""
    one_document: bool = True
    """A node that registers opens a round only if none exists."""
    unchanged_only: bool = True
    """A write takes effect only if the document is still the one that its author has read."""
    closed_checked: bool = True
    """A write to the document takes effect only while the run is not closed."""
    all_confirm: bool = True
    """A round becomes final only when every member has confirmed the current list of members."""
    revision_numbers: bool = True
    """Rounds are numbered by etcd's revision. A counter of our own would start again if it were lost."""
    bounds_agreed: bool = True
    """Only nodes with the same ``--nnodes`` form a round."""
    told_when_stale: bool = True
    """A member whose round is over is told to join again."""
    leased_document: bool = True
    """The document expires with the lease of its leader."""
    tended: bool = True
    """Rank 0 ends its round when a member is lost, and publishes how many nodes are waiting."""
    lease_watched: bool = True
    """A node whose lease has expired starts over."""
    leave_at_once: bool = True
    """A node that leaves revokes its lease, so that its peers need not wait for the TTL."""
    asked_anew: bool = True
    """A round counts only on the nodes that have registered since it was opened."""
    closed_named: bool = True
    """The node that closes the run records its round and the outcome of the job."""
    members_decide: bool = True
    """Only a member may close the run. A node that gives up does not."""

    def __post_init__(self) -> None:
        check_bounds(self.min_workers, self.max_workers)


SWITCHES = tuple(field.name for field in fields(Rules) if field.default is True)
"""The names of the rules that a test can switch off: the fields that are True by default."""


def run_prefix(rules: Rules) -> str:
    """Return the prefix that every node watches. It covers the document and the closed marker."""
    return rules.root + "/run/"


def root_prefix(rules: Rules) -> str:
    """Return the prefix of all keys of the run. Only the leader watches it."""
    return rules.root + "/"


def version_key(rules: Rules) -> str:
    """Return the key of the document, which describes the current round."""
    return rules.root + "/run/version"


def closed_key(rules: Rules) -> str:
    """Return the key that exists while the run is closed."""
    return rules.root + "/run/closed"


def worker_key(rules: Rules, name: str) -> str:
    """Return the key under which a node registers. An empty name gives the prefix of all these keys."""
    return f"{rules.root}/workers/{name}"


def confirmed_key(rules: Rules, name: str) -> str:
    """Return the key under which a node confirms a round. An empty name gives the prefix of all these keys."""
    return f"{rules.root}/confirmed/{name}"
