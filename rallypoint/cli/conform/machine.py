"""What a conformance record says about the machine: its system, its hardware and its software, but not its name."""

from __future__ import annotations

import contextlib
import platform
import re
from pathlib import Path

from rallypoint.cli.conform.npu import Npu
from rallypoint.cli.shared.facts import facts

PRODUCT = Path("/sys/class/dmi/id/product_name")
DRIVER_VERSION = Path("/usr/local/Ascend/driver/version.info")


def describe_machine(npu: Npu) -> dict[str, str]:
    found = {"OS": f"{platform.system()} {platform.release()}", "server": "unknown"}
    with contextlib.suppress(OSError):
        found["OS"] = f"{platform.freedesktop_os_release()['PRETTY_NAME']}, {found['OS']}"
    with contextlib.suppress(OSError):
        found["server"] = PRODUCT.read_text(errors="replace").strip() or "unknown"
    if npu.environment is not None and not npu.emulated:
        found["NPU driver"] = _driver_version()
    return found | facts()


def _driver_version() -> str:
    with contextlib.suppress(OSError):
        if version := re.search(r"(?m)^Version=(.+)$", DRIVER_VERSION.read_text(errors="replace")):
            return version[1]
    return "unknown"
