"""What a part of ``rallypoint live`` is, and what it is told."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, NamedTuple, TypeAlias

from rallypoint.cli.check.devices import Devices

Tell: TypeAlias = Callable[[str], object]
JOB_OPTIONS = ("--backend", "--endpoint", "--examples", "--device")


class Choices(NamedTuple):
    """What the user has chosen beside the parts and the profile."""

    seed: int
    backends: tuple[str, ...] = ()
    endpoint: str = ""
    examples: int | None = None
    devices: Devices | None = None
    coverage: Path | None = None

    @property
    def options(self) -> set[str]:
        """The names of those ``JOB_OPTIONS`` that the user has given."""
        values = self.backends, self.endpoint, self.examples, self.devices
        return {option for option, value in zip(JOB_OPTIONS, values, strict=True) if value}


class Part(NamedTuple):
    """One kind of live test."""

    about: str
    sizes: Mapping[str, Any]
    """The size of this part in each profile that has it."""
    play: Callable[[Any, Choices, Tell], str]
    """Runs the part in a given size, and returns a verdict."""
    listens: bool = False
    """Whether it needs a network of its own."""
    options: tuple[str, ...] = ()
    """The ``JOB_OPTIONS`` that this part accepts."""
    is_own: bool = False
    """Whether it is one of the project's own tests, which run only in a clone and only if they are named."""
