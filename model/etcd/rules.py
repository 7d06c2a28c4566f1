"""The parameters of a run, the choice of a state machine, and the names of the run's keys.

``Rules(min, max)`` selects our node, which runs real jobs. ``upstream(rules)`` selects PyTorch's node with its defects,
and ``without(rules, "leave_at_once")`` selects ours without one of its fixes. The node's code never reads these
switches: ``variants.py`` chooses the machine.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass, fields

from rallypoint.model.core.run import check_bounds


@dataclass(frozen=True, slots=True)
class Rules:
    """The parameters of a run, and one switch for each *hardening*: a fix of a defect in PyTorch's handler.

    ``rallypoint defects L-J`` explains and reproduces a defect by its id. Traces store these fields by name.
    """

    min_workers: int
    """The smallest number of nodes in a round: MIN of ``--nnodes=MIN:MAX``."""
    max_workers: int
    """The largest number of nodes in a round."""
    root: str = ""
    """The etcd directory of the run's rendezvous, without a trailing slash."""
    setup_ttl: float = 5
    """The TTL of the reservation with which a node opens a round. All TTLs are in seconds."""
    joinable_ttl: float = 10
    """The TTL of the document during the last call."""
    frozen_ttl: float = 10
    """The TTL of the document while the participants confirm."""
    keep_alive_ttl: float = 10
    """The TTL of a node's own key."""
    closed_ttl: float = 7200
    """For how long a closed run stays closed."""
    bootstrap: bool = False
    """Whether the rendezvous includes the key with the address of rank 0, for members that the document cannot tell."""
    reread: bool = False
    """Selects PyTorch's node, which reads the document again before each write."""
    owned_slots: bool = True
    """The document names the owner of each rank, so that a repeated join takes no second one (L-J)."""
    idempotent_confirm: bool = True
    """A repeated confirmation counts only once (L-K)."""
    counted_once: bool = True
    """A waiting node is counted once, and only while it is alive (L-B, L-C, L-M)."""
    races_not_fatal: bool = True
    """A node that loses a race while it opens a round reads again, and does not fail (L-L, L-O)."""
    leave_at_once: bool = True
    """A node that leaves deletes its key, so that its peers need not wait for the TTL (L-P)."""
    early_lease: bool = True
    """A node has a keep-alive before it joins, so that its loss is noticed at any time (L-N)."""
    told_when_stale: bool = True
    """A member whose round is over is told to join again (L-W)."""
    spares_parked: bool = True
    """The members of a full round do not restart for a waiting node (R63)."""
    tireless_leases: bool = True
    """A node goes on renewing its key after an outage of etcd (L-V)."""
    counter_restored: bool = True
    """A lost version counter is recreated above every number that was used (L-A)."""
    bounds_agreed: bool = True
    """Only nodes with the same ``--nnodes`` form a round (L-Q, L-R)."""
    address_watched: bool = True
    """A member stops waiting for the address of rank 0 when its round is over (L-S)."""
    closing_always_closes: bool = True
    """A run can be closed before it has a document (L-D)."""
    closed_expires: bool = True
    """A closed document expires, so that the run id can be used again (L-E)."""
    members_decide: bool = True
    """Only a member may close the run. A node that gives up does not (R112)."""
    keep_alive_created: bool = True
    """A node writes its keep-alive only on a condition, so a late write cannot erase that it is ready."""
    unique_placeholders: bool = True
    """A node never repeats a reservation that a late write may create or replace, so no old number opens a round."""
    rank_recovered: bool = True
    """A node that writes its expired keep-alive again takes the rank that it has got meanwhile."""

    @property
    def led(self) -> bool:
        """Whether a round has a leader, which admits and confirms all our nodes with one write each.

        That takes three hardenings. The leader is found as the owner of a rank, its loss must be visible before it
        confirms, and each confirmation must count only once.
        """
        return self.owned_slots and self.early_lease and self.idempotent_confirm

    def __post_init__(self) -> None:
        check_bounds(self.min_workers, self.max_workers)
        if self.early_lease and not self.owned_slots:
            raise ValueError("early_lease needs owned_slots: the keep-alive is found through the slot's owner")


HARDENING = tuple(field.name for field in fields(Rules) if field.default is True)
"""The names of the hardenings: the fields that are True by default."""


# TLA+: none
def without(rules: Rules, *switches: str) -> Rules:
    """Return the same rules with some hardenings switched off."""
    return Rules(**{**asdict(rules), **dict.fromkeys(switches, False)})


def upstream(rules: Rules) -> Rules:
    """Return the same parameters for PyTorch's node, which has none of the hardenings."""
    return Rules(**{**asdict(rules), **dict.fromkeys(HARDENING, False), "reread": True})


def active_version_key(rules: Rules) -> str:
    """Return the key of the document, which describes the current round."""
    return rules.root + "/active_version"


def version_counter_key(rules: Rules) -> str:
    """Return the key that holds the number of the last round that was opened."""
    return rules.root + "/version_counter"


def version_directory(rules: Rules, version: int | None) -> str:
    """Return the directory of a round, which has the keep-alives of its nodes."""
    return f"{rules.root}/v_{version}"
