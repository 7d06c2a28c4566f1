"""Lets an ``except`` clause that was written for PyTorch's etcd modules catch the errors of their replacements.

PyTorch's modules check few arguments, and let the errors of python-etcd pass. Ours raise errors of their own, which
programs rely on, too. So an error that leaves one of our modules is an instance of both classes. It keeps its name, its
message and its attributes. For example, a wrong argument is a ``TypeError``, a ``ValueError`` and an ``AttributeError``
at once, and an unreachable etcd is also python-etcd's ``EtcdConnectionFailed``.

There are two differences. Our constructors refuse some wrong arguments that PyTorch notices only later. For a value
that another program has corrupted, our modules raise only their own errors.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any

from rallypoint.impl.core.retry import OutOfTimeError
from rallypoint.impl.transport.etcd_http import OTHER_CLUSTER
from rallypoint.model.errors import Unavailable, UnusableError

ARGUMENT_ERRORS = (TypeError, ValueError, AttributeError)
"""Which of these a wrong argument causes in PyTorch depends on where it is first used, and on what etcd holds."""


class UnencodableTextError(UnicodeEncodeError, TypeError):
    """A text among the arguments has no UTF-8 form."""


def also(error: Exception, *kinds: type[Exception]) -> Exception:
    """Return a copy of ``error`` that is an instance of all ``kinds`` as well, or ``error`` if it is one already."""
    missing = tuple(kind for kind in kinds if not isinstance(error, kind))
    if not missing:
        return error
    copy = _combine((type(error), *missing))(error)
    copy.__cause__, copy.__suppress_context__ = error.__cause__, True
    return copy.with_traceback(error.__traceback__)


@cache
def _combine(kinds: tuple[type[Exception], ...]) -> type[Exception]:
    """Return a subclass of all these classes, whose instances are made from an instance of the first."""
    own, *others = kinds

    def copy_from(self: Any, original: Exception) -> None:
        self.args = original.args
        vars(self).update(vars(original), _original=original)

    members = {
        "__module__": own.__module__,
        **{name: None for name in ("cause", "payload") if not hasattr(own, name)},  # python-etcd's errors have these.
        "__init__": copy_from,
        "__str__": lambda self: str(self._original),
        "__reduce__": lambda self: (also, (self._original, *others)),
    }
    return type(own.__name__, kinds, members)


@contextmanager
def pytorch_errors() -> Iterator[None]:
    """Make each error that passes an instance of what PyTorch raises in its place. This is a decorator, too."""
    try:
        yield
    except Exception as error:
        if type(error) is UnicodeEncodeError:
            raise UnencodableTextError(*error.args) from None
        compatible = also(error, *_raised_by_pytorch(error))
        if compatible is error:
            raise
        raise compatible from error.__cause__


def _raised_by_pytorch(error: Exception) -> tuple[type[Exception], ...]:
    if isinstance(error, UnicodeError):  # Python allows no class that is both this and an AttributeError.
        return ()
    if isinstance(error, ARGUMENT_ERRORS):
        return ARGUMENT_ERRORS
    cause = error.__cause__
    while cause is not None and not isinstance(cause, Unavailable | OutOfTimeError | UnusableError):
        cause = cause.__cause__
    if not isinstance(cause, UnusableError):
        return () if cause is None else python_etcd_errors("EtcdConnectionFailed")
    if cause.what.startswith("the value is too large"):
        return python_etcd_errors("EtcdValueError")
    if cause.what.startswith(OTHER_CLUSTER):
        return python_etcd_errors("EtcdClusterIdChanged")
    if cause.what.startswith("etcd refuses:"):  # Another kind of node is in the place of the key or of its directory.
        return python_etcd_errors("EtcdNotDir", "EtcdNotFile")
    # The API is missing, or etcd refuses the certificate or the user.
    return python_etcd_errors("EtcdConnectionFailed", "EtcdInsufficientPermissions")


def python_etcd_errors(*names: str) -> tuple[type[Exception], ...]:
    """Return these classes of python-etcd. It is optional, and a program that catches them has imported it."""
    module = sys.modules.get("etcd")
    return tuple(getattr(module, name) for name in names if hasattr(module, name))
