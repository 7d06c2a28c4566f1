"""Explains the changes of a run's keys on etcd v2 by steps of the model, for a watch of ``rallypoint trace``.

An observer sees what the nodes write, and not what they believe. So it takes the arguments of a step from the new
document, applies the model's own function to the old one, and compares. It follows the keep-alives, too, because a node
may delete a round only after one of them was gone. A test checks with the explorer that the model's steps are accepted.
"""

from __future__ import annotations

import posixpath
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import NamedTuple

from rallypoint.model.errors import BrokenDocumentError
from rallypoint.model.etcd import document as docs
from rallypoint.model.etcd.document import Document
from rallypoint.model.etcd.forecast import rules_for
from rallypoint.model.etcd.participant import owned_keys
from rallypoint.model.etcd.rules import Rules, active_version_key, version_directory
from rallypoint.model.verdicts import HOLDS, NOT_CHECKED, VIOLATED
from rallypoint.spec.etcd_shape import check_participants


@dataclass(frozen=True, slots=True)
class View:
    """What an observer knows of a run."""

    rules: Rules
    """The run's root, with 1 as both bounds. The real bounds of a round come from its document."""
    document: Document | None = None
    keep_alives: frozenset[str] = frozenset()
    """The keep-alives that exist."""
    has_lost_node: bool = False
    """Whether the keep-alive of one of the round's participants has been missing."""
    last_version: int = 0
    """The highest number of a round so far."""


class Finding(NamedTuple):
    """The verdict on one change."""

    verdict: str
    text: str
    """The name of the step if the change holds, and otherwise the reason."""
    defect: str = ""
    """The id of a known defect of PyTorch's handler that fits the change."""


def begin(rules: Rules, text: str | None) -> tuple[View, Finding | None]:
    """Return the view of a run that has this document already, and a finding if the model has no such document."""
    try:
        document = None if text is None else docs.parse(text)
    except BrokenDocumentError as error:
        return View(rules), Finding(VIOLATED, str(error))
    view = View(rules, document, last_version=(document and document.version) or 0)
    if document is None:
        return view, None
    confirmed = document.keep_alives or ()
    if len(set(confirmed)) < len(confirmed):
        return view, Finding(VIOLATED, "a node has confirmed twice (FinalAllConfirmed)", "L-K")
    doubt = next(check_participants(rules_for(rules, document, expires=True), _with_plain_keys(document)), None)
    return view, None if doubt is None else Finding(VIOLATED, doubt)


def with_keep_alives(view: View, keys: frozenset[str]) -> View:
    """Return the view in which exactly the keep-alives among these keys exist."""
    alive = frozenset(key for key in keys if posixpath.basename(key).startswith(("alive_", "rank_")))
    document = view.document and _with_plain_keys(view.document)
    is_lost = document is not None and (
        view.has_lost_node or not alive >= {*owned_keys(view.rules, document), *(document.keep_alives or ())}
    )
    return replace(view, keep_alives=alive, has_lost_node=is_lost)


def observe(view: View, key: str, text: str | None, *, is_expiry: bool) -> tuple[View, Finding | None]:
    """Return the view after ``key`` has got the value ``text``, or was removed if that is None.

    There is a finding only if the document has changed.
    """
    document_key = active_version_key(view.rules)
    if text is None and document_key.startswith(f"{key}/"):
        return View(view.rules), _explain_loss_of_run(view, is_expiry=is_expiry)
    if key != document_key:
        others = frozenset(it for it in view.keep_alives if not f"{it}/".startswith(f"{key}/"))
        return with_keep_alives(view, others if text is None else view.keep_alives | {key}), None
    found, objection = begin(view.rules, text)
    if objection is None and found.document == view.document:
        return view, None  # A node has renewed the TTL.
    after = replace(view, document=found.document, last_version=max(view.last_version, found.last_version))
    return with_keep_alives(after, view.keep_alives), objection or _explain(view, found.document, is_expiry=is_expiry)


def _explain_loss_of_run(view: View, *, is_expiry: bool) -> Finding | None:
    if is_expiry and view.document and view.document.status == docs.FINAL and not view.has_lost_node:
        return Finding(VIOLATED, "the run's directory has expired while all members were alive (RoundStays)", "L-A")
    is_empty = view.document is None and not view.last_version
    return None if is_empty else Finding(NOT_CHECKED, "all keys of the run were removed")


def _is_step_of_gc(view: View, new: Document | None, *, is_expiry: bool) -> bool:
    """``rallypoint gc`` replaces a deserted round by a reservation, and deletes that again if a node has come."""
    if (old := view.document) is None:
        return False
    if new is None:
        return old.status == docs.SETUP and old.creator is not None and not is_expiry
    is_deserted = old.status in (docs.JOINABLE, docs.FINAL) and (view.has_lost_node or not docs.size(old))
    return is_deserted and new.status == docs.SETUP and new.creator is not None


def _explain(view: View, new: Document | None, *, is_expiry: bool) -> Finding:
    if _is_step_of_gc(view, new, is_expiry=is_expiry):
        return Finding(NOT_CHECKED, "this change is no step of a node, but one that `rallypoint gc --remove` makes")
    old = view.document
    source, target = (docs.ABSENT if it is None else it.status for it in (old, new))
    names = [row.name for row in docs.TRANSITIONS if (row.source, row.target) == (source, target)]
    if new is None:
        name = "expire" if is_expiry else "destroy"
        if old is not None and name == "destroy" and not view.has_lost_node:
            defect = "L-I" if old != _with_plain_keys(old) else ""
            return Finding(VIOLATED, "the document was deleted although no keep-alive was gone (RoundStays)", defect)
        if name in names:
            return Finding(HOLDS, name)
    elif "publish" in names and view.last_version >= (new.version or 0):
        return Finding(VIOLATED, f"version {new.version} follows {view.last_version} (VersionNeverReused)", "L-AC")
    else:
        for name in names:
            with suppress(ValueError):  # The model's function refuses the step.
                if _perform(view.rules, name, old, new) == new:
                    return Finding(HOLDS, name)
    return Finding(VIOLATED, f"no step of the model makes this change from {source} to {target}")


def _perform(rules: Rules, name: str, old: Document | None, new: Document) -> Document | None:
    """Return what a step makes of ``old``, with the arguments that ``new`` shows. Return None if it has none."""
    if name == "close":
        return docs.close(old, new.outcome or "")
    if old is None:
        return docs.setup(new.creator, new.serial or 0)
    # PyTorch's document has no bounds, so any size can be the maximum.
    _, maximum = new.bounds or (1, docs.size(new) + (new.status == docs.JOINABLE))
    if name == "publish":
        opened = docs.publish(new.version or 0, None if old.creator is None else new.bounds)
        return opened if old.creator is None else docs.join(opened, old.creator, maximum)
    if name == "join":
        # Our leader admits several nodes with one write, and a node of PyTorch only itself.
        for _, node in (new.owners or ())[len(old.owners or ()) :] or ((0, None),):
            old = docs.join(old, node, maximum)
        return old
    if name == "freeze":
        return docs.freeze(old)
    if name == "announce":
        return docs.announce(old, new.waiters[-1] if new.waiters and new.waiters != old.waiters else None)
    return _confirm(rules, old, new)


def _confirm(rules: Rules, old: Document, new: Document) -> Document | None:
    """Our leader confirms for all our nodes, and adds its address if it is rank 0. PyTorch's node confirms its rank."""
    keys, owners = (new.keep_alives or ())[len(old.keep_alives or ()) :], dict(old.owners or ())
    confirmed = docs.confirm(old, *keys, once=True)
    if keys == owned_keys(rules, old):
        return replace(confirmed, address=new.address if 0 in owners else None)
    directory = version_directory(rules, old.version)
    of_pytorch = [f"{directory}/rank_{rank}" for rank in old.participants or () if rank not in owners]
    return confirmed if len(keys) == 1 and _plain(keys[0]) in of_pytorch else None


def _plain(key: str) -> str:
    """Return the key as etcd spells it. PyTorch's nodes list their keep-alives with the prefix as it was typed."""
    return posixpath.normpath("/" + key.lstrip("/"))


def _with_plain_keys(document: Document) -> Document:
    return replace(document, keep_alives=document.keep_alives and tuple(map(_plain, document.keep_alives)))
