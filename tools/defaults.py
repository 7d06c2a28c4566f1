"""The defaults of the manifests that repeat a model's declarations: its properties, its rules and its constants.

In a manifest, each of these stands between one of the comments below and the next empty line.
"""

from __future__ import annotations

import json
import re
import textwrap
from pathlib import Path
from typing import Any

from rallypoint.spec.declarations import manifest_file, switches
from rallypoint.spec.parts import Protocol
from rallypoint.spec.protocols import MODELLED
from rallypoint.spec.sources import ROOT, tla_modules
from rallypoint.tla.tools.modules import read_source, settable, uncommented

INVARIANTS = "# tools.generate writes these from INVARIANTS in {}.\n"
WITH_PYTORCH = "# tools.generate writes these: the defaults, and those that only PyTorch's nodes can violate.\n"
CONSTANTS = "# tools.generate writes the others from the defaults of the fields in {}/.\n"
WIDTH = 120


def renewed(protocol: Protocol, text: str) -> str:
    """Return the text of a protocol's manifest with today's defaults."""
    left_out = getattr(protocol.properties, "ONLY_OF_PYTORCH", ())
    invariants = _assignment("invariants", [name for name in protocol.properties.INVARIANTS if name not in left_out])
    if protocol.action_properties:
        invariants += _assignment("action_properties", list(protocol.action_properties))
    text = _with_block(text, INVARIANTS.format(protocol.spec_file), invariants)
    text = _with_block(text, WITH_PYTORCH, _assignment("invariants", list(protocol.properties.INVARIANTS)))
    comment = CONSTANTS.format(protocol.model_folder)
    chosen = re.findall(r"(?m)^(\w+) = ", text.partition(comment)[0].partition("[defaults.constants]")[2])
    lines = (_assignment(name, value) for name, value in _constants(protocol).items() if name not in chosen)
    return _with_block(text, comment, "".join(lines))


def _constants(protocol: Protocol) -> dict[str, Any]:
    """Return the rules, and the default of each constant that a cfg file can set."""
    defaults = protocol.twin.CONSTANTS.defaults()
    source = "".join(uncommented(read_source(ROOT / file)) for file in tla_modules(protocol))
    rules = {"Rules": switches(protocol)} if switches(protocol) else {}
    return rules | {name: defaults[name] for name in settable(source) if name in defaults}


def _assignment(name: str, value: object) -> str:
    return textwrap.fill(f"{name} = {json.dumps(value)}", WIDTH, subsequent_indent="    ") + "\n"


def _with_block(text: str, comment: str, block: str) -> str:
    return re.sub(rf"{re.escape(comment)}(?:.+\n)*", lambda _: comment + block, text)


def files() -> dict[Path, str]:
    """Return the text of each manifest with today's defaults."""
    manifests = {ROOT / manifest_file(protocol): protocol for protocol in MODELLED}
    return {file: renewed(protocol, read_source(file)) for file, protocol in manifests.items() if file.is_file()}
