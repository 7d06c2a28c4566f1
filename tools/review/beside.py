"""Show each changed definition beside its twins, and each changed helper with the actions that use it."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from rallypoint.spec.definitions import Definition
from rallypoint.spec.parts import Protocol
from tools.review.cautions import list_some
from tools.review.changes import Change
from tools.review.document import Block, Listing, SideBySide
from tools.review.pairs import pairing, twins_of

MAX_ACTIONS_SHOWN = 4
"""If more actions use a helper, only a few of their names are shown."""


def change_blocks(
    protocol: Protocol, changes: Sequence[Change], of_review: Sequence[Change], diff: Callable[[Change], Listing]
) -> Iterator[Block]:
    """Yield a block for each change, except for an operator that already stands beside its changed function.

    Args:
        protocol: The protocol that the changes concern.
        changes: The changes to show, those of Python first.
        of_review: All changes of the review. A twin may be among those of another protocol.
        diff: Returns the listing of a change.
    """
    changed = {change.after: change for change in of_review}
    shown: set[Definition] = set()
    for change in changes:
        if change.after is None:
            yield diff(change)
        elif not (change.is_tla and change.after in shown):
            twins = twins_of(change.after, change.before, protocol)
            shown.update(twins)
            others = [diff(changed[twin]) if twin in changed else _unchanged(twin) for twin in twins]
            if others:
                yield SideBySide(others, [diff(change)]) if change.is_tla else SideBySide([diff(change)], others)
            else:
                yield from _helper_blocks(diff(change), change, pairing(protocol).actions_using(change.after))


def _unchanged(twin: Definition) -> Listing:
    return Listing(f"{twin.file}:{twin.name} (unchanged)", twin.text, "tla" if twin.is_tla else "python")


def _helper_blocks(listing: Listing, helper: Change, actions: Sequence[Definition]) -> Iterator[Block]:
    """Show the actions below the helper, because what stands beside a definition must say the same."""
    yield listing
    if not actions:
        return
    title = f"{helper.name} has no twin in {'Python' if helper.is_tla else 'TLA+'}. These actions use it:"
    if len(actions) > MAX_ACTIONS_SHOWN:
        yield f"{title} {list_some([action.name for action in actions])}."
    else:
        yield Listing(title, "\n\n".join(action.text for action in actions), "tla")
