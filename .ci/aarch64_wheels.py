"""Check that `make check` and `make test` can be set up on aarch64 with glibc 2.28, without a compiler.

This downloads the aarch64 wheel of each pinned dependency, and reads which glibc its programs and libraries need,
because a wheel's tag can be wrong. It prints every exception, and fails for one that is not listed here.
"""

import re
import subprocess
import sys
import tempfile
import zipfile
from importlib import metadata
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name, parse_wheel_filename

GLIBC_MINOR = 28
PLATFORMS = ["manylinux2014_aarch64", *(f"manylinux_2_{minor}_aarch64" for minor in range(17, GLIBC_MINOR + 1))]
EXTRAS = {"check", "cvc5", "dev", "npu", "torch"}
CONSTRAINTS = Path(__file__).resolve().parents[1] / "constraints.txt"

EXCEPTIONS = {
    "crosshair-tool": "is not installed; the symbolic runs of the contracts are reported as not checked",
    "hypothesis-crosshair": "is not installed, like crosshair-tool",
    "z3-solver": "needs glibc 2.34; with an older one, the proofs are reported as not checked",
}
SOURCE_ONLY = {"python-etcd"}
"""These are pure Python, and are published without a wheel."""


def requirements(name: str, extras: set[str], machine: str) -> dict[str, set[str]]:
    """Return what an installed distribution directly requires on this kind of machine, with the extras of each."""
    found = {}
    for requirement in map(Requirement, metadata.requires(name) or ()):
        environments = [{"platform_machine": machine, "extra": extra} for extra in {"", *extras}]
        if requirement.marker is None or any(map(requirement.marker.evaluate, environments)):
            found[canonicalize_name(requirement.name)] = requirement.extras
    return found


def dependencies() -> set[str]:
    """Return all that the set-up installs on aarch64, but for the libraries of a CUDA build of torch."""
    found = {"setuptools", "torch-npu"}  # The Makefile installs these by itself.
    todo = [("rallypoint", EXTRAS)]
    for name, extras in todo:
        for needed, its_extras in requirements(name, extras, "aarch64").items():
            if needed not in found and not needed.startswith(("nvidia-", "cuda-", "triton")):
                found.add(needed)
                todo.append((needed, its_extras))
    return found


def needed_glibc_minor(wheel: Path) -> int:
    minors = [0]
    with zipfile.ZipFile(wheel) as archive:
        for name in archive.namelist():
            with archive.open(name) as member:
                if member.read(4) == b"\x7fELF":
                    minors += map(int, re.findall(rb"\0GLIBC_2\.(\d+)", member.read()))
    return max(minors)


def main() -> int:
    wanted = sorted(dependencies() - SOURCE_ONLY)
    exceptions = set(requirements("rallypoint", EXTRAS, "x86_64")) - set(requirements("rallypoint", EXTRAS, "aarch64"))
    with tempfile.TemporaryDirectory() as folder:
        pip = [sys.executable, "-m", "pip", "download", "-q", "--no-deps", "--only-binary=:all:", "-c", CONSTRAINTS]
        platforms = [f"--platform={platform}" for platform in PLATFORMS]
        if subprocess.run([*pip, *platforms, "-d", folder, *wanted], timeout=1200, check=False).returncode:
            print("A dependency has no wheel for aarch64: pin a version that has one, or give it a marker.")
            return 1
        for wheel in Path(folder).glob("*.whl"):
            if needed_glibc_minor(wheel) > GLIBC_MINOR:
                exceptions.add(parse_wheel_filename(wheel.name)[0])
    print(f"{len(wanted)} dependencies have a wheel for aarch64 with glibc 2.{GLIBC_MINOR}")
    for name in sorted(exceptions):
        print(f"{name} {EXCEPTIONS.get(name, 'cannot be used there: say in EXCEPTIONS how a user learns that')}")
    return int(not exceptions <= EXCEPTIONS.keys())


if __name__ == "__main__":
    sys.exit(main())
