"""Text for people: the phrases that all protocols share, and a way to show untrusted text safely."""

from __future__ import annotations

from collections.abc import Sequence
from unicodedata import category

MAX_NAMES = 5


def printable(text: str, kept: str = "") -> str:
    """Escape every control character, so that the text cannot manipulate a terminal or a page.

    Line ends are escaped too, unless they are in ``kept``.
    """
    if text.isprintable():
        return text
    return "".join(
        char if char.isprintable() or char in kept or category(char) == "Zs" else char.encode("unicode_escape").decode()
        for char in text
    )


def is_number(text: str) -> bool:
    """Return whether the text is a decimal count. The length is limited, because int() refuses very long texts."""
    return len(text) <= 18 and text.isascii() and text.isdecimal()


def count_nodes(count: int) -> str:
    """Return "1 node", "2 nodes", and so on."""
    return "1 node" if count == 1 else f"{count} nodes"


def list_names(names: Sequence[str]) -> str:
    """Return the first few names, and how many more there are."""
    more = f" and {len(names) - MAX_NAMES} more" if len(names) > MAX_NAMES else ""
    return ", ".join(names[:MAX_NAMES]) + more


def abbreviate_names(names: Sequence[str]) -> str:
    """Return the first three names, followed by "and others" if there are more."""
    listed = ", ".join(names[:3])
    return f"{listed} and others" if len(names) > 3 else listed


def describe_joined(count: int, min_nodes: int, max_nodes: int) -> str:
    """Say how many nodes have joined a round, and how many it takes."""
    is_elastic = min_nodes < max_nodes
    if count < min_nodes:
        at_least = "at least " if is_elastic else ""
        return f"{count} of {at_least}{count_nodes(min_nodes)} joined"
    up_to = "up to " if is_elastic else ""
    joined = f"{count} of {up_to}{count_nodes(max_nodes)} joined"
    return f"{joined}, enough to start after the last call" if count < max_nodes else joined


def describe_other_bounds(of_run: tuple[int, ...], of_node: tuple[int, ...]) -> str:
    """Explain to a node that its ``--nnodes`` differs from that of the run."""
    return (
        f"the run is for --nnodes={of_run[0]}:{of_run[1]}, and this node has --nnodes={of_node[0]}:{of_node[1]}"
        ": give all nodes the same --nnodes. Another job needs its own --rdzv-id, or with rallypoint-c10d its own port"
    )
