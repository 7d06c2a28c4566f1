"""Text for people: what others have written, made safe to show, and the phrases that all protocols share."""

from __future__ import annotations

from collections.abc import Sequence
from unicodedata import category

MAX_NAMES = 5


def printable(text: str, kept: str = "") -> str:
    """The text with an escape for each character that would steer a terminal or a page, and for line ends not in
    ``kept``; all others stay as they are."""
    if text.isprintable():
        return text
    return "".join(
        char if char.isprintable() or char in kept or category(char) == "Zs" else char.encode("unicode_escape").decode()
        for char in text
    )


def is_number(text: str) -> bool:
    """Decimal text of a count; longer ones than any count are refused, and would make int() raise."""
    return len(text) <= 18 and text.isascii() and text.isdecimal()


def count_nodes(count: int) -> str:
    """Return "1 node", "2 nodes", and so on."""
    return f"{count} node{'s' * (count != 1)}"


def list_names(names: Sequence[str]) -> str:
    """Return the first few names, and how many more there are."""
    more = f" and {len(names) - MAX_NAMES} more" if len(names) > MAX_NAMES else ""
    return ", ".join(names[:MAX_NAMES]) + more


def describe_joined(count: int, min_nodes: int, max_nodes: int) -> str:
    """Say how many nodes have joined a round, and how many it takes."""
    if count < min_nodes:
        return f"{count} of {'at least ' * (min_nodes < max_nodes)}{count_nodes(min_nodes)} joined"
    joined = f"{count} of {'up to ' * (min_nodes < max_nodes)}{count_nodes(max_nodes)} joined"
    return f"{joined}, enough to start after the last call" if count < max_nodes else joined


def describe_other_bounds(of_run: tuple[int, ...], of_node: tuple[int, ...]) -> str:
    """Explain to a node that its ``--nnodes`` differs from that of the run."""
    return (
        f"the run is for --nnodes={of_run[0]}:{of_run[1]}, and this node has --nnodes={of_node[0]}:{of_node[1]}"
        ": give all nodes the same --nnodes. Another job needs its own --rdzv-id, or with rallypoint-c10d its own port"
    )
