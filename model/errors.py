"""Errors of all protocols."""


class UnusableError(Exception):
    """Something outside the protocol makes the request impossible (a bad option, a missing program, no server).

    ``str(error)`` is one line: ``WHAT (WHERE): WHAT TO DO``. The command line prints it and exits with code 2.
    """

    def __init__(self, what: str, where: str, todo: str) -> None:
        super().__init__(f"{what} ({where}): {todo}")
        self.what = what
        self.where = where
        self.todo = todo


class BrokenDocumentError(ValueError):
    """The value in the place of a run's document is not a valid document. The message says why."""


class Unavailable(Exception):  # noqa: N818  (a condition that passes, not an error of the caller)
    """The server that holds the rendezvous cannot be reached, or does not answer."""
