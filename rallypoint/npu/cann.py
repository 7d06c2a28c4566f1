"""Chooses between real NPUs and the emulation, and returns the environment for processes that use them.

This module imports neither torch nor torch_npu, because those need that environment.
"""

from __future__ import annotations

import importlib.util
import json
import math
import os
import subprocess
import sys
from dataclasses import dataclass, field
from pathlib import Path

from packaging.version import InvalidVersion, Version

from rallypoint.model.errors import UnusableError
from rallypoint.npu import build, pool

DRIVER = Path("/dev/davinci_manager")  # It exists if Ascend's driver is loaded.
PLACE = "RALLYPOINT_NPU"
CLASH = "Duplicated key"  # This is libc10's error when an allocator option is registered twice.
REMEDY = f"pip install --no-deps --target DIRECTORY torch-npu pyyaml, and set {PLACE}=DIRECTORY"
IMPORTING = 240.0  # With the default time limit, the imports and the opening of a device may take so many seconds.
EMULATED = "CANN: emulated"
EMULATED_DEVICES = 8
MIN_CONNECT_TIMEOUT_S = 120  # HCCL accepts no shorter timeout.
# A collective with a dead member must raise an error; by default torch_npu would end the process.
# torch_npu 2.7.1 to 2.11.0 know only the first of these names, and 2.13.0 knows both.
WATCHDOG_VARIABLES = ("HCCL_ASYNC_ERROR_HANDLING", "TORCH_HCCL_ASYNC_ERROR_HANDLING")
GROUPS = {**dict.fromkeys(WATCHDOG_VARIABLES, "0"), "TORCH_DEVICE_BACKEND_AUTOLOAD": "0"}
ASK = """
import json, torch, torch_npu
devices = torch.npu.device_count()
print("NPU " + json.dumps([devices, torch.npu.get_device_name(0) if devices else ""]))
"""


@dataclass(frozen=True, slots=True)
class Cann:
    """The NPUs that a command uses."""

    emulated: bool
    devices: int
    """The number of devices in the pool."""
    text: str
    """What reports say about CANN and the hardware."""
    environment: dict[str, str] = field(repr=False)
    """The environment for importing torch_npu. Pass it through ``pool.lease_devices`` before using a device."""


def find_cann(devices: int | None = None) -> Cann:
    """Return a pool of so many NPUs: real ones where Ascend's driver is loaded, else emulated ones.

    The pool is the first of the visible devices. Without a number it is all of them, or eight emulated ones.
    Raises UnusableError without torch_npu, without a C compiler where the emulation must be built, and when fewer
    devices are visible.
    """
    visible, variables = pool.visible_devices(os.environ), GROUPS | _hccl_timeouts()
    torch_npu, torch = find_torch_npu(), _package("torch", "install torch")
    _check_versions(torch, torch_npu)
    is_emulated = not DRIVER.exists()
    # The checks kill workers all the time, so their emulated devices are free at once unless the user says otherwise.
    variables[pool.RELEASE] = "0" if is_emulated and not os.environ.get(pool.RELEASE) else str(pool.release_time())
    if is_emulated:
        chosen = _choose(visible or list(range(devices or EMULATED_DEVICES)), devices)
        libraries = build.built(torch, torch_npu, version_of(torch_npu))
        environment = build.environment(libraries, torch_npu) | {"RALLYPOINT_EMULATED_NPUS": str(chosen[-1] + 1)}
        text = f"{EMULATED} ({len(chosen)} devices)"
    else:
        path = os.pathsep.join(filter(None, [str(torch_npu.parent), os.environ.get("PYTHONPATH")]))
        environment = {**os.environ, "PYTHONPATH": path}
        count, name = _ask_driver(environment | variables)
        # CANN reads the list up to the first id that does not exist.
        chosen = _choose(visible[:count] if visible else list(range(count)), devices)
        text = f"CANN {_cann_version()}, {count} x {name}"
        if os.geteuid() != 0:
            # Jobs run in mount namespaces. Unless root made it, the driver takes one for an ordinary container, and
            # lets no second one have its devices.
            variables[pool.ONE_JOB] = "1"
    return Cann(is_emulated, len(chosen), text, environment | variables | pool.pool_variables(chosen))


def _choose(visible: list[int], devices: int | None) -> list[int]:
    if not visible:
        raise UnusableError("no NPU is visible", str(DRIVER), f"see what `npu-smi info` and ${pool.VISIBLE} say")
    if devices and len(visible) < devices:
        where = f"visible: {','.join(map(str, visible))}"
        raise UnusableError(f"{len(visible)} NPUs where {devices} are needed", where, "ask for fewer with --nproc")
    return visible[:devices]


def _hccl_timeouts() -> dict[str, str]:
    """Return limits that replace those of the user's own jobs, with which a broken group may wait for hours."""
    seconds = str(max(MIN_CONNECT_TIMEOUT_S, math.ceil(pool.start_timeout())))
    return {"HCCL_CONNECT_TIMEOUT": seconds, "HCCL_EXEC_TIMEOUT": seconds}


def find_torch_npu() -> Path:
    """Return the folder of the package torch_npu. Raises UnusableError if it is not found.

    It is searched in ``$RALLYPOINT_NPU``, in the folder ``npu`` of this Python's environment, and on ``sys.path``.
    """
    for place in (os.environ.get(PLACE), os.path.join(sys.prefix, "npu")):
        if place and Path(place, "torch_npu", "__init__.py").is_file():
            return Path(place, "torch_npu").resolve()
    return _package("torch_npu", REMEDY)


def version_of(package: Path) -> str:
    """Return the version of the distribution that has installed this package, or "unknown"."""
    names = [folder.name for folder in package.parent.glob(f"{package.name}-*.dist-info")]
    return names[0].removeprefix(f"{package.name}-").removesuffix(".dist-info") if names else "unknown"


def release_of(version: str) -> str | None:
    """Return "2.9.0" for 2.9.0rc1, 2.9.0.post2, 2.9.0.dev20260101 and 2.9.0+git1a2b3c4, and None for no version."""
    try:
        parsed = Version(version)
    except InvalidVersion:
        return None
    return f"{parsed.major}.{parsed.minor}.{parsed.micro}"


def _check_versions(torch: Path, torch_npu: Path) -> None:
    """Raises UnusableError if torch_npu is built for another torch: its import would fail deep in a C++ library."""
    wanted, found = release_of(version_of(torch_npu)), release_of(version_of(torch))
    if wanted and found and wanted != found:
        todo = f"pip install --no-deps --target DIRECTORY torch-npu=={found} pyyaml, and set {PLACE}=DIRECTORY"
        raise UnusableError(f"torch_npu {wanted} does not fit torch {found}", str(torch_npu), todo)


def _package(name: str, remedy: str) -> Path:
    found = importlib.util.find_spec(name)
    if found is None or not found.submodule_search_locations:
        raise UnusableError(f"no {name}", sys.executable, remedy)
    return Path(found.submodule_search_locations[0]).resolve()


def _ask_driver(environment: dict[str, str]) -> tuple[int, str]:
    """Return the number of visible devices and their name."""
    seconds = IMPORTING * pool.start_timeout() / pool.DEFAULT_TIMEOUT_S
    try:
        ran = build.python(ASK, environment, seconds)
    except subprocess.TimeoutExpired:
        todo = f"see what `npu-smi info` says, or raise {pool.TIMEOUT}"
        raise UnusableError("the NPU does not answer", f"for {seconds:g} s", todo) from None
    answers = [line for line in ran.stdout.splitlines() if line.startswith("NPU ")]
    if ran.returncode or not answers:
        if CLASH in ran.stderr:
            raise UnusableError("no NPU beside CUDA's part of torch", CLASH, "install torch's CPU build")
        last = (ran.stderr.strip().splitlines() or ["no output"])[-1]
        raise UnusableError("the NPU cannot be used", last, "source CANN's set_env.sh, then try again")
    count, name = json.loads(answers[-1].removeprefix("NPU "))
    return count, name


def _cann_version() -> str:
    """Return the version that CANN's installer has recorded, or "of unknown version"."""
    home = os.environ.get("ASCEND_HOME_PATH") or os.environ.get("ASCEND_TOOLKIT_HOME") or ""
    for file in sorted(Path(home).glob("*-linux/ascend_toolkit_install.info")) if home else []:
        for line in file.read_text(errors="replace").splitlines():
            if line.startswith("version="):
                return line.removeprefix("version=")
    return "of unknown version"
