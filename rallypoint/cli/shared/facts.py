"""Describes the environment for a report, without the names of machines, users or folders."""

from __future__ import annotations

import importlib.metadata
import os
import platform
import re
import socket
import sys
import tempfile
from pathlib import Path

from rallypoint.impl.etcd_server import find_etcd
from rallypoint.model.errors import UnusableError
from rallypoint.npu.cann import find_torch_npu, version_of

PACKAGES = ("rallypoint", "torch", "python-etcd", "urllib3")


def facts() -> dict[str, str]:
    """Return the version of each component, or "not installed". This imports none of them."""
    found = {
        "system": f"{platform.system()} {platform.machine()}, {os.cpu_count()} CPUs",
        "Python": platform.python_version(),
    }
    for name in PACKAGES:
        try:
            found[name] = importlib.metadata.version(name)
        except importlib.metadata.PackageNotFoundError:
            found[name] = "not installed"
    try:
        found["torch-npu"] = version_of(find_torch_npu())  # It may be installed in a separate folder.
    except UnusableError:
        found["torch-npu"] = "not installed"
    try:
        found["etcd"] = find_etcd().version
    except UnusableError as error:
        found["etcd"] = f"none: {error.what}"
    return found


def impersonal(text: str) -> str:
    """Remove this machine's name and folders from a text."""
    folders = {str(Path(place).resolve()) for place in (Path.cwd(), Path.home(), tempfile.gettempdir(), sys.prefix)}
    for folder in sorted(folders - {"/"}, key=len, reverse=True):
        text = text.replace(folder, "...")
    return re.sub(rf"\b{re.escape(socket.gethostname())}\b", "HOST", text)
