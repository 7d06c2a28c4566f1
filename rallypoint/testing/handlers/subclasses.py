"""Puts a user's subclass of a handler, of a rendezvous or of the backend in the place of its base class."""

from __future__ import annotations

import sys
from importlib import import_module
from operator import attrgetter
from typing import NamedTuple

from rallypoint.model.errors import UnusableError
from rallypoint.spec.sources import put_clone_on_path
from rallypoint.testing.cluster import NodeKind
from rallypoint.testing.handlers.protocol import PYTORCH_RENDEZVOUS, Importer

_BACKEND = "rallypoint.impl.etcd_rendezvous_backend.EtcdRendezvousBackend"
BASES = {
    ("rallypoint-etcd", NodeKind.HANDLER): (
        "rallypoint.impl.etcd_rendezvous.EtcdRendezvousHandler",
        "rallypoint.impl.etcd_rendezvous.EtcdRendezvous",
    ),
    ("rallypoint-etcd", NodeKind.PYTORCH_HANDLER): (
        f"{PYTORCH_RENDEZVOUS}.etcd_rendezvous.EtcdRendezvousHandler",
        f"{PYTORCH_RENDEZVOUS}.etcd_rendezvous.EtcdRendezvous",
    ),
    ("rallypoint-etcd3", NodeKind.HANDLER): ("rallypoint.impl.etcd_rendezvous.Etcd3RendezvousHandler",),
    ("rallypoint-etcd-v2", NodeKind.HANDLER): ("rallypoint.impl.dynamic_rendezvous.DynamicRendezvousHandler", _BACKEND),
    ("rallypoint-etcd-v2", NodeKind.PYTORCH_HANDLER_ON_OUR_BACKEND): (
        f"{PYTORCH_RENDEZVOUS}.dynamic_rendezvous.DynamicRendezvousHandler",
        _BACKEND,
    ),
}
"""The classes that each kind of node creates, under the names by which it finds them."""


class Subclass(NamedTuple):
    """What a node needs in order to import the class by itself."""

    base: str
    name: str
    modules: tuple[str, ...]
    """The module that defines it, and those of the classes between it and its base."""
    search_path: tuple[str, ...]

    def install(self, module: Importer) -> None:
        """Replace the base class among the modules that ``module`` imports."""
        owner, _, name = self.base.rpartition(".")
        setattr(module(owner), name, attrgetter(self.name)(module(self.modules[0])))


def locate_subclass(subclass: type, backend: str, kind: NodeKind) -> Subclass:
    """Return what a node needs in order to import this class.

    Raises UnusableError if such nodes would never create the class, or could not import it.
    """
    where, bases = f"handler_class = {subclass!r}", BASES.get((backend, kind), ())
    for path in bases:
        owner, _, name = path.rpartition(".")
        if isinstance(subclass, type) and issubclass(subclass, base := getattr(import_module(owner), name)):
            break
    else:
        todo = (
            f"derive it from {' or '.join(bases)}, or derive your machine from the one for its base class. "
            "ForeignMachine takes any RendezvousHandler as its handler_factory"
        )
        raise UnusableError("the nodes of this machine have no such class", where, todo)
    if subclass is base:
        todo = "put your changes into a subclass, because the nodes do not see what you have patched in this process"
        raise UnusableError("this is the class that the nodes create anyway", where, todo)
    if subclass.__module__ == "__main__" or "<locals>" in subclass.__qualname__:
        todo = "define it at the top level of a module that is not the main program"
        raise UnusableError("the nodes cannot import this class", where, todo)
    modules = (each.__module__ for each in subclass.__mro__ if each not in base.__mro__)
    return Subclass(path, subclass.__qualname__, tuple(dict.fromkeys(modules)), tuple(sys.path))


def find_bugs() -> str:
    """Return the name of the module with the bugs that the project's own tests plant. Only a clone has it."""
    put_clone_on_path("rallypoint replay FILE")
    return "tools.mutants.faults"


def plant_bug(name: str, load: Importer) -> None:
    """Patch the modules that ``load`` returns with the bug of this name, if one is named."""
    for patch in load(find_bugs()).FAULTS[name] if name else ():
        setattr(*patch)
