"""``rallypoint doctor --patches``: what the import of torch_npu changes in the code that a rendezvous uses.

A child process compares torch.distributed before and after that import.
"""

from __future__ import annotations

import contextlib
import importlib
import json
import pkgutil
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import asdict, dataclass
from pathlib import Path
from types import ModuleType
from typing import Any

from rich.console import Console
from rich.text import Text

from rallypoint.cli.conform.npu import find_npu
from rallypoint.cli.doctor.conditions import Finding, Probe, Verdict, run
from rallypoint.cli.shared.console import table
from rallypoint.cli.shared.options import write_json
from rallypoint.model.errors import UnusableError
from rallypoint.npu.cann import release_of

LONGEST = 180.0  # The seconds for importing torch, its launcher and torch_npu on a busy machine.

# A rendezvous passes through the launcher, the agent, the handlers and the stores.
PACKAGES = ("torch.distributed.elastic.rendezvous", "torch.distributed.elastic.agent.server")
MODULES = (
    "torch.distributed",
    "torch.distributed.distributed_c10d",
    "torch.distributed.rendezvous",
    "torch.distributed.run",
    "torch.distributed.launcher.api",
    "torch.distributed.elastic.utils.distributed",
    "torch.distributed.elastic.utils.store",
)
REGISTRIES = (
    ("torch.distributed.elastic.rendezvous.registry", "handler_registry", "_registry"),
    ("torch.distributed.rendezvous", "_rendezvous_handlers", ""),
)

# In these two modules, only the names of the rendezvous and of stores count. The rest serves collectives.
MIXED = ("torch.distributed.", "torch.distributed.distributed_c10d.")
ON_PATH = re.compile(r"rendezvous|store|^init_process_group", re.IGNORECASE)

# All compared versions of torch_npu make these changes. The first two act only on torch_npu's own store
# "parallel", and the others add a handler of that name.
SEEN = frozenset(
    {
        "replaced torch.distributed.distributed_c10d.rendezvous",
        "replaced torch.distributed.launcher.api._get_addr_and_port",
        "added torch.distributed.elastic.rendezvous.registry handler 'parallel'",
        "added torch.distributed.rendezvous handler 'parallel'",
    }
)
COMPARED = ("2.7.1", "2.9.0", "2.10.0", "2.11.0", "2.13.0", "2.14.0", "2.15.0")
EXPECTED: Mapping[str, frozenset[str]] = dict.fromkeys(COMPARED, SEEN)


@dataclass(frozen=True)
class Patches:
    """The changes on the path of a rendezvous, and the number of other changes (``beside``).

    ``expected`` is None if this version of torch_npu has no list of expected changes.
    """

    torch: str
    torch_npu: str
    changes: tuple[str, ...]
    beside: int
    expected: frozenset[str] | None

    @property
    def unexpected(self) -> list[str]:
        """The changes that are not in the list of expected ones."""
        return sorted(set(self.changes) - (self.expected or SEEN))

    @property
    def gone(self) -> list[str]:
        """The expected changes that this torch_npu does not make."""
        return sorted((self.expected or frozenset()) - set(self.changes))


def find_patches(environment: Mapping[str, str]) -> Patches:
    """Find the changes in a process with this environment. Raises UnusableError if it cannot import torch_npu."""
    answer = run(Probe("patches", compare, seconds=LONGEST), {**environment, "TORCH_DEVICE_BACKEND_AUTOLOAD": "0"})
    if answer.verdict is not Verdict.OK:
        raise UnusableError("torch_npu cannot be imported", answer.found, "`rallypoint doctor` finds the cause")
    found = json.loads(answer.found)
    release = release_of(found["torch_npu"]) or ""
    on_path = tuple(change for change in found["changes"] if _is_on_path(change))
    beside = len(found["changes"]) - len(on_path)
    return Patches(found["torch"], found["torch_npu"], on_path, beside, EXPECTED.get(release))


def _is_on_path(change: str) -> bool:
    name = change.partition(" ")[2]
    if name.startswith(MIXED[1]):
        return ON_PATH.search(name[len(MIXED[1]) :]) is not None
    own = name.removeprefix(MIXED[0])
    return "." in own or " " in own or ON_PATH.search(own) is not None


def show(console: Console, json_file: Path | None) -> int:
    """Print the changes, and return 0 if they are the expected ones for this version, else 1.

    Raises UnusableError if torch_npu is missing or cannot be imported.
    """
    npu = find_npu()
    if npu.environment is None:
        raise UnusableError("nothing to compare", npu.text, "fix that, then run this again")
    found = find_patches(npu.environment)
    console.print(f"torch {found.torch}, torch_npu {found.torch_npu}; {npu.text}")
    verdicts = dict.fromkeys(found.changes, Text("expected", "green"))
    verdicts |= dict.fromkeys(found.unexpected, Text("not expected", "bold red"))
    verdicts |= dict.fromkeys(found.gone, Text("expected, not there", "yellow"))
    title = "changed by importing torch_npu, on the path of a rendezvous"
    console.print(table(title, ("verdict", "change"), ((verdict, change) for change, verdict in verdicts.items())))
    console.print(f"outside that path (collectives, process groups): {found.beside} changes")
    good = found.expected is not None and not found.unexpected and not found.gone
    pinned = "" if found.expected else f"; nothing is pinned for torch_npu {found.torch_npu}, compared with the others"
    console.print(f"{'as' if good else 'not as'} expected{pinned}")
    report = {**asdict(found), "expected": sorted(found.expected or ()), "cann": npu.text, "as_expected": good}
    write_json(json_file, {**report, "unexpected": found.unexpected, "gone": found.gone})
    return 0 if good else 1


# --- in the child ---------------------------------------------------------------------------------------------------


def _modules() -> Iterator[ModuleType]:
    below = [it.name for up in PACKAGES for it in pkgutil.iter_modules(importlib.import_module(up).__path__, f"{up}.")]
    for name in (*MODULES, *PACKAGES, *below):
        with contextlib.suppress(ImportError):  # Not every version of torch has every module.
            yield importlib.import_module(name)


def _attributes(modules: Iterable[ModuleType]) -> dict[str, Any]:
    """Return by full name each attribute of the modules, of the classes that they define, and of store classes.

    Submodules are left out, because any import can add one.
    """
    found: dict[str, Any] = {}
    for module in modules:
        for name, value in vars(module).items():
            if isinstance(value, ModuleType) or (name.startswith("__") and name.endswith("__")):
                continue
            found[f"{module.__name__}.{name}"] = value
            if isinstance(value, type) and (value.__module__ == module.__name__ or name.endswith("Store")):
                home = f"{value.__module__}.{value.__qualname__}"  # Several modules may expose the same class.
                found |= {f"{home}.{key}": one for key, one in vars(value).items()}
    for place, attribute, inner in REGISTRIES:
        registry = getattr(importlib.import_module(place), attribute)
        entries = getattr(registry, inner) if inner else registry
        found |= {f"{place} handler {name!r}": handler for name, handler in dict(entries).items()}
    return found


def changes(before: Mapping[str, Any], after: Mapping[str, Any]) -> list[str]:
    """List what was added, removed or replaced. An equal but different object counts as a replacement."""
    differences = [f"added {name}" for name in after.keys() - before.keys()]
    differences += [f"removed {name}" for name in before.keys() - after.keys()]
    differences += [f"replaced {name}" for name in before.keys() & after.keys() if before[name] is not after[name]]
    return sorted(differences)


def compare() -> Finding:
    torch = importlib.import_module("torch")
    modules = list(_modules())
    before = _attributes(modules)
    extension = importlib.import_module("torch_npu")
    found = {
        "torch": torch.__version__,
        "torch_npu": extension.__version__,
        "changes": changes(before, _attributes(modules)),
    }
    return Finding(Verdict.OK, json.dumps(found))
