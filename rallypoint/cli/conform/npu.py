"""Finds out whether the tests can load torch_npu, on this machine's NPUs or on the emulation of CANN."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from rallypoint.model.errors import UnusableError
from rallypoint.npu.cann import EMULATED, find_cann, find_torch_npu

DEVICES = 1  # The tests use no device, so one is enough.


@dataclass(frozen=True)
class Npu:
    """How torch_npu can be loaded.

    ``text`` says which CANN it uses, or why it cannot be loaded. ``environment`` is that of a process that loads it,
    and is None if no process can.
    """

    installed: bool
    text: str
    environment: Mapping[str, str] | None = field(default=None, repr=False)

    @property
    def emulated(self) -> bool:
        return self.text.startswith(EMULATED)


def find_npu() -> Npu:
    """Find CANN. If its emulation is needed and not built yet, this builds it, which takes about a minute."""
    try:
        find_torch_npu()
    except UnusableError:
        return Npu(False, "torch_npu is not installed")
    try:
        cann = find_cann(DEVICES)
    except UnusableError as error:
        return Npu(True, f"torch_npu cannot be loaded: {error}")
    return Npu(True, cann.text, cann.environment)
