"""Builds and caches stand-ins for the CANN libraries that an installed torch_npu lacks.

The cache is ``$XDG_CACHE_HOME/rallypoint/npu``, by default below ``~/.cache``. Each entry is a folder of libraries,
whose name has the version of torch_npu and a digest of the build's inputs. An entry appears atomically. One process
builds at a time, in the folder ``building``, and the others wait for it.
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import os
import platform
import re
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from rallypoint.model.errors import UnusableError
from rallypoint.npu import elf, stubs
from rallypoint.npu.stubs import CORE, CUDA_PART, Missing

SOURCES = Path(__file__).with_name("emulation")
BESIDE_CUDA = "beside_cuda"  # This source file becomes a separate library of the same name.
COMPILER = shlex.split(os.environ.get("CC", "")) or ["cc"]
FLAGS = ("-fPIC", "-O1", "-fwrapv", "-w")
SHARED = ("-shared", *FLAGS)
EMULATION = "emulation.o"
EXPORTED = "{ global: acl*; Hccl*; rt*; Msprof*; rallypoint_cann_*; _Z*; *_s; cu*; __cuda*; nv*; nccl*; local: *; };\n"
LIBRARY = "-l:libstdc++.so.6"  # The short name -lstdc++ exists only where a C++ compiler is installed.
LONGEST = 300.0  # The timeout of one compilation or import on a busy machine, in seconds.
# The limit on build attempts. Each adds one name that the dynamic linker needs and the libraries do not list.
ROUNDS = 20
IMPORT = "import torch, torch_npu; assert torch.npu.device_count() == 1, torch.npu.device_count()"
IMPORT_TORCH = "import torch"


def built(torch: Path, torch_npu: Path | None, version: str) -> Path:
    """Return the folder of stand-in libraries for these packages, and build it if it is not in the cache.

    Without torch_npu, the libraries only supply what a CUDA build of torch lacks. Raises UnusableError without a C
    compiler or pyelftools, and if torch_npu cannot be imported with the result.
    """
    place = _cache() / f"torch_npu-{version}-{_content(torch, torch_npu)}"
    if place.is_dir():
        return place
    try:
        place.parent.mkdir(parents=True, exist_ok=True)
        with _workshop(place.parent) as workshop:
            if not place.is_dir():
                _build(workshop, torch, torch_npu)
                workshop.rename(place)
    except ModuleNotFoundError as error:
        raise UnusableError("the CANN emulation is not built", str(error), "pip install pyelftools") from None
    except OSError as error:
        raise UnusableError("the CANN emulation cannot be stored", str(error), "set XDG_CACHE_HOME") from None
    except subprocess.TimeoutExpired as error:
        raise UnusableError(
            "the CANN emulation is not built", str(error), "run it again when there is less to do"
        ) from None
    return place


@contextlib.contextmanager
def _workshop(cache: Path) -> Iterator[Path]:
    """Yield an empty folder that no other process uses. Whatever a killed build has left there is removed."""
    place = cache / "building"
    turn = os.open(cache, os.O_RDONLY)
    try:
        _lock(turn, place)
        shutil.rmtree(place, ignore_errors=True)
        place.mkdir()
        try:
            yield place
        finally:
            shutil.rmtree(place, ignore_errors=True)
    finally:
        os.close(turn)


def _lock(turn: int, place: Path) -> None:
    """Wait for the lock, which its holder releases when it is done or dies. Raises UnusableError after LONGEST."""
    deadline = time.monotonic() + LONGEST
    while time.monotonic() < deadline:
        with contextlib.suppress(BlockingIOError):
            return fcntl.flock(turn, fcntl.LOCK_EX | fcntl.LOCK_NB)
        time.sleep(0.1)
    raise UnusableError(f"another process builds the CANN emulation for over {LONGEST:g} s", str(place), "end it")


def environment(libraries: Path, torch_npu: Path | None) -> dict[str, str]:
    """Return this process's environment, extended so that Python and the dynamic linker find the emulation."""
    paths = {"LD_LIBRARY_PATH": libraries, **({"PYTHONPATH": torch_npu.parent} if torch_npu else {})}
    surroundings = {
        **os.environ,
        **{name: os.pathsep.join(filter(None, [str(path), os.environ.get(name)])) for name, path in paths.items()},
    }
    # torch's libraries search their own folder first, so only a preloaded library takes precedence. It is given by
    # name and found on the path above, because a space in a folder's name would split an entry of LD_PRELOAD.
    first = [name for name in (f"{BESIDE_CUDA}.so", *CUDA_PART) if (libraries / name).exists()]
    if first:
        surroundings["LD_PRELOAD"] = " ".join(filter(None, [*first, os.environ.get("LD_PRELOAD")]))
    return surroundings


def _cache() -> Path:
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache").absolute() / "rallypoint" / "npu"


def _content(torch: Path, torch_npu: Path | None) -> str:
    """Return a digest of our sources, and of the names and sizes of the packages' libraries."""
    digest = hashlib.sha256(f"{platform.machine()} {sys.version} {COMPILER} {torch} {torch_npu}".encode())
    for source in sorted([*SOURCES.iterdir(), *map(Path, (__file__, stubs.__file__, elf.__file__))]):
        digest.update(source.read_bytes())
    for name, path in sorted(stubs.libraries_of(filter(None, [torch, torch_npu])).items()):
        digest.update(f"{name} {path.stat().st_size}\n".encode())
    return digest.hexdigest()[:16]


def _build(place: Path, torch: Path, torch_npu: Path | None) -> None:
    missing = stubs.missing(torch, torch_npu)
    package = torch_npu or torch
    if torch_npu and stubs.shares_option_names(torch):
        _compile(place, *SHARED, "-o", f"{BESIDE_CUDA}.so", SOURCES / f"{BESIDE_CUDA}.c", "-ldl")
    sources = sorted(set(SOURCES.glob("*.c")) - {SOURCES / f"{BESIDE_CUDA}.c"})
    _compile(place, "-c", *FLAGS, *sources)
    _compile(place, "-r", "-nostdlib", "-o", EMULATION, *(f"{source.stem}.o" for source in sources))
    for _ in range(ROUNDS):
        _link(place, missing)
        trouble = _import_trouble(place, torch_npu)
        if trouble is None:
            return
        library = re.search(r"(lib[\w.+-]+\.so[\w.]*): cannot open shared object file", trouble)
        symbol = re.search(r"undefined symbol: (\w+)", trouble)
        more = missing.with_more(library and library[1], symbol and symbol[1])
        if more == missing:
            what = f"{package.name} does not import on the CANN emulation"
            raise UnusableError(what, str(package), trouble[-500:])
        missing = more
    raise UnusableError(f"{package.name} still misses libraries", str(package), f"{ROUNDS} were added one by one")


def _link(place: Path, missing: Missing) -> None:
    defined = {line.split()[-1] for line in _run(place, "nm", "--defined-only", "-g", EMULATION).splitlines()}
    (place / "core.c").write_text(stubs.c_text(missing.symbols - defined))
    (place / "exported.map").write_text(EXPORTED)
    linking = f"-Wl,-soname,{CORE},--version-script,exported.map"
    _compile(place, *SHARED, linking, "-o", CORE, "core.c", EMULATION, LIBRARY, "-lm", "-pthread")
    # Every other library links to the core, so that a symbol is found through any of them.
    for name in missing.libraries - {CORE}:
        versions = missing.versioned.get(name, {})
        symbols = {symbol for group in versions.values() for symbol in group}
        (place / f"{name}.c").write_text(stubs.c_text(symbols))
        script = "".join(f"{v} {{ global: {'; '.join(sorted(s))}; }};\n" for v, s in versions.items())
        (place / f"{name}.map").write_text(script)
        linking = f"-Wl,-soname,{name},--no-as-needed" + (f",--version-script,{name}.map" if versions else "")
        _compile(place, *SHARED, linking, "-o", name, f"{name}.c", "-L.", f"-l:{CORE}", LIBRARY)


def _compile(place: Path, *arguments: str | Path) -> None:
    _run(place, *COMPILER, *arguments)


def _run(place: Path, *command: str | Path) -> str:
    """Run a command and return its output. Raises UnusableError.

    It runs inside the folder, so that no option of the linker contains a path, and a compiler that outlives this
    process cannot write into a later folder of the same name.
    """
    try:
        ran = subprocess.run(command, cwd=place, capture_output=True, text=True, timeout=LONGEST, check=False)
    except FileNotFoundError:
        raise UnusableError(
            "no C compiler with binutils, which the CANN emulation needs",
            str(command[0]),
            "install gcc, or name one by CC=/path/to/cc",
        ) from None
    if ran.returncode:
        said = " ".join(map(str, command))
        raise UnusableError("the CANN emulation does not compile", said, ran.stderr.strip()[-1500:])
    return ran.stdout


def _import_trouble(place: Path, torch_npu: Path | None) -> str | None:
    """Import the packages with the built libraries, and return the error, or None if there is none."""
    surroundings = environment(place, torch_npu) | {
        "TORCH_DEVICE_BACKEND_AUTOLOAD": "0",
        "RALLYPOINT_EMULATED_NPUS": "1",
        "ASCEND_RT_VISIBLE_DEVICES": "0",
    }
    ran = python(IMPORT if torch_npu else IMPORT_TORCH, surroundings, LONGEST)
    return ran.stderr.strip() or f"exit code {ran.returncode}" if ran.returncode else None


def python(program: str, surroundings: dict[str, str], seconds: float) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-c", program]
    return subprocess.run(command, env=surroundings, capture_output=True, text=True, timeout=seconds, check=False)
