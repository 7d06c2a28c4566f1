"""``python -m tools.diagrams`` updates what the manual shows of the models' tables.

These are the diagram of the etcd v2 document in docs/verification/protocol.md, the tables of the nodes and of the
time limits in model/README.md, a node's phases in model/agent/job/README.md, and the options. A test fails when one of
them is out of date.
"""

from __future__ import annotations

import re
import sys
from pathlib import Path

from rallypoint.impl.core.options import options_table
from rallypoint.model.etcd import document as docs
from rallypoint.model.etcd import pytorch
from rallypoint.model.etcd.document import ABSENT, TRANSITIONS
from rallypoint.model.etcd.participant import NodeState
from rallypoint.model.etcd.rules import Rules, upstream
from rallypoint.model.etcd.store import Await, Cad, Cas, Create, Delete, Get, List, Mkdir, Put, Request
from rallypoint.model.etcd.variants import machine
from rallypoint.model.etcd.worker import Worker
from rallypoint.model.etcd3 import worker as worker3
from rallypoint.spec.sources import ROOT
from rallypoint.spec.statechart import ways

from .node_life import limits_table, phase_diagram


def mermaid() -> str:
    """A Mermaid state diagram: one arrow per pair of statuses, labelled with the steps that lead there."""
    lines = ["stateDiagram-v2", f"    absent: {ABSENT}", "    [*] --> absent"]
    for (source, target), names in ways(TRANSITIONS).items():
        lines.append(f"    {_node(source)} --> {_node(target)}: {' / '.join(names)}")
    return "\n".join(lines)


def _node(status: str) -> str:
    return status.strip("()")


VERBS: dict[type[Request], str] = {
    Get: "read",
    Create: "create",
    Put: "write",
    Cas: "compare and swap",
    Cad: "compare and delete",
    Delete: "delete",
    Mkdir: "make directory",
    List: "list",
    Await: "wait for a change of",
}


def worker_table() -> str:
    """The lines of ours and of PyTorch's worker as Markdown: where it stands, action, request, and what for."""
    rows = ["| state | action | request | what for | whose |", "|---|---|---|---|---|"]
    for line, row in {**machine.TABLE, **pytorch.TABLE}.items():
        whose = "both" if line in machine.TABLE and line in pytorch.TABLE else "ours"
        whose = "PyTorch's" if line not in machine.TABLE else whose
        rows.append(f"| `{line}` | {row.action} | {_request(line, whose)} | {row.about} | {whose} |")
    return "\n".join(rows)


def _request(line: NodeState, whose: str) -> str:
    """The request of a worker at this line, that has the fields that matter there."""
    rules = upstream(Rules(2, 2)) if whose == "PyTorch's" else Rules(2, 2)
    joined = docs.join(docs.publish(1, (2, 2)), "ID", 2)
    frozen = docs.freeze(joined)
    seen = {"confirm": frozen, "announce": docs.confirm(frozen, "KEY", once=True)}.get(line, joined)
    worker = Worker("ID", line, docs.render(seen), version=1, rank=0, lease="/v_1/alive_ID")
    request = machine.want(rules, worker)
    keys = [request.key]
    if isinstance(request, Await) and request.until is not None:
        keys.append(request.until)
    names = [key.removeprefix("/").replace("v_1", "v_N").replace("rank_0", "rank_R") for key in keys]
    return f"{VERBS[type(request)]} " + ", or ".join(f"`{name}`" for name in names)


def worker3_table() -> str:
    """The same for a worker on etcd v3."""
    rows = [f"| `{line}` | {row.action} | {row.about} |" for line, row in worker3.TABLE.items()]
    return "\n".join(["| state | action | what for |", "|---|---|---|", *rows])


def _with_block(page: Path, text: str, block: str) -> str:
    """Replace the block of the text that begins with the same line. It ends at an empty line or a code fence."""
    first_line = block.partition("\n")[0]
    old = re.search(rf"^{re.escape(first_line)}(?:\n[^`\n].*)*", text, re.M)
    if old is None:
        sys.exit(f"{page} has no line {first_line!r}: add it where the block belongs")
    return text.replace(old[0], block)


def update(page: Path, block: str) -> None:
    """Replace the block of the page that begins with the same line."""
    text = page.read_text(encoding="utf-8")
    if (new := _with_block(page, text, block)) != text:
        page.write_text(new, encoding="utf-8")
        print(f"updated {page}")


def _blocks() -> list[tuple[Path, str]]:
    return [
        (ROOT / "docs/verification/protocol.md", mermaid()),
        (ROOT / "model/agent/job/README.md", phase_diagram()),
        (ROOT / "docs/reference/options.md", options_table()),
        *((ROOT / "model/README.md", table) for table in (worker_table(), worker3_table(), limits_table())),
    ]


def pages() -> dict[Path, str]:
    """Return the text of each page with its blocks up to date."""
    texts: dict[Path, str] = {}
    for page, block in _blocks():
        texts[page] = _with_block(page, texts.get(page) or page.read_text(encoding="utf-8"), block)
    return texts


def main() -> None:
    for page, block in _blocks():
        update(page, block)


if __name__ == "__main__":
    main()
