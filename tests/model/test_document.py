"""The wire format is strict, and the explorer exercises exactly the transitions in the protocol's table."""

from __future__ import annotations

import pytest
from broken_texts import BROKEN

from rallypoint.model.errors import BrokenDocumentError
from rallypoint.model.etcd import document as docs
from rallypoint.model.etcd import system
from rallypoint.model.etcd import worker as machine
from rallypoint.model.etcd.rules import Rules
from rallypoint.model.etcd.store import Store
from rallypoint.model.etcd.system import Budget, Config
from rallypoint.model.explorer import Code, Explorer


@pytest.mark.parametrize("text", BROKEN.values(), ids=BROKEN)
def test_an_invalid_text_is_rejected(text: str) -> None:
    with pytest.raises(BrokenDocumentError):
        docs.parse(text)


# PyTorch's nodes write these documents.
WIRE = (
    '{"status": "setup"}',
    '{"status": "joinable", "version": "12", "participants": []}',
    '{"status": "joinable", "version": "12", "participants": [0, 1]}',
    '{"status": "frozen", "version": "12", "participants": [0, 1], "keep_alives": []}',
    '{"status": "final", "version": "12", "participants": [0], "keep_alives": ["/r/v_12/rank_0"], '
    '"num_workers_waiting": 3}',
    '{"status": "closed", "version": "12", "participants": [0]}',
    '{"status": "closed"}',
)


@pytest.mark.parametrize("text", WIRE)
def test_pytorchs_documents_are_kept_byte_for_byte(text: str) -> None:
    assert docs.render(docs.parse(text)) == text


# --- the table against the explorer -------------------------------------------------------------------------------

STEP_OF = {
    "Create": "create",
    "Publish": "publish",
    "Join": "join",
    "Freeze": "freeze",
    "Confirm": "confirm",
    "Announce": "announce",
    "Destroy": "destroy",
    "ExpireDocument": "expire",
    "Close": "close",
    "CloseCreate": "close",
}
"""Maps each action to its step of the document. A write whose reply is lost is one of these steps, too."""

SPACES = (
    Config(Rules(1, 2), 2, Budget(closes=1, expiries=1)),
    Config(Rules(2, 2), 2, Budget(crashes=1)),
    Config(Rules(1, 2), 2, Budget(lost_leases=1)),
    Config(Rules(1, 1), 1, Budget()),
    Config(machine.upstream(Rules(1, 2)), 2, Budget(expiries=1, closes=1)),
)


def rows_of(config: Config) -> set[tuple[str, str, str]]:
    """Return every change of the document in the whole space, as (old status, step, new status)."""
    explorer = Explorer(config)
    status: dict[Store, docs.Document | None] = {}
    rows = set()

    def document(code: Code) -> docs.Document | None:
        store = explorer.decode(code).store
        if store not in status:
            status[store] = system.document(config.rules, store)
        return status[store]

    def note(source: Code, action: str, target: Code) -> None:
        before, after = document(source), document(target)
        if before != after and action != "LoseReply":
            names = [docs.ABSENT if it is None else it.status for it in (before, after)]
            rows.add((names[0], STEP_OF[action], names[1]))

    assert explorer.explore(on_edge=note).complete
    return rows


@pytest.mark.ci
def test_the_explorer_exercises_every_row_of_the_table_and_no_other() -> None:
    table = {(row.source, row.name, row.target) for row in docs.TRANSITIONS}
    assert len(table) == len(docs.TRANSITIONS)
    seen = set().union(*map(rows_of, SPACES))
    assert seen - table == set(), "steps that the table does not have"
    assert table - seen == set(), "rows that nothing exercises"
