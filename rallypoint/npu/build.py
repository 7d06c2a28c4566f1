"""Builds the stand-ins for the CANN libraries that an installed torch_npu misses, into a cache.

May live here: compiling, the cache, the proof that torch_npu imports on what was built. Must not live here: which
names are missing (``stubs.py``), and whether the emulation is used at all (``cann.py``).

The cache is ``$XDG_CACHE_HOME/rallypoint/npu`` (default ``~/.cache``). An entry is a folder of libraries, named after
the version of torch_npu and the content of all that it was built from. It appears whole or not at all. One process
builds at a time, in the folder ``building``; the others wait for it.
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
BESIDE_CUDA = "beside_cuda"  # a source of its own there, and the name of what is made of it
COMPILER = shlex.split(os.environ.get("CC", "")) or ["cc"]
FLAGS = ("-fPIC", "-O1", "-fwrapv", "-w")
SHARED = ("-shared", *FLAGS)
EMULATION = "emulation.o"
EXPORTED = "{ global: acl*; Hccl*; rt*; Msprof*; rallypoint_cann_*; _Z*; *_s; cu*; __cuda*; nv*; nccl*; local: *; };\n"
LIBRARY = "-l:libstdc++.so.6"  # by its file's name: the name for compiling comes with a C++ compiler only
LONGEST = 300.0  # seconds for one compilation or one import on a busy machine
ROUNDS = 20  # names that the dynamic linker may ask for, one by one, beyond those that the libraries list
IMPORT = "import torch, torch_npu; assert torch.npu.device_count() == 1, torch.npu.device_count()"
IMPORT_TORCH = "import torch"


def built(torch: Path, torch_npu: Path | None, version: str) -> Path:
    """The folder of libraries for the two packages' folders; built now if it is not in the cache. Without torch_npu
    it stands in for what a CUDA build of torch misses.

    Raises UnusableError without a C compiler or pyelftools, and when torch_npu does not import on what was built.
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
    """An empty folder for this process alone; what a process that was killed left there is removed."""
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
    """Until the process that has it is done, or has ended. Raises UnusableError after LONGEST."""
    deadline = time.monotonic() + LONGEST
    while time.monotonic() < deadline:
        with contextlib.suppress(BlockingIOError):
            return fcntl.flock(turn, fcntl.LOCK_EX | fcntl.LOCK_NB)
        time.sleep(0.1)
    raise UnusableError(f"another process builds the CANN emulation for over {LONGEST:g} s", str(place), "end it")


def environment(libraries: Path, torch_npu: Path | None) -> dict[str, str]:
    """This process's environment, with the libraries and the package where Python and the dynamic linker look."""
    paths = {"LD_LIBRARY_PATH": libraries, **({"PYTHONPATH": torch_npu.parent} if torch_npu else {})}
    surroundings = {
        **os.environ,
        **{name: os.pathsep.join(filter(None, [str(path), os.environ.get(name)])) for name, path in paths.items()},
    }
    # torch's libraries look into their own folder first: only what is loaded already comes before it. By name, to be
    # found on the path above: a folder's name may hold a space, which ends a name here.
    first = [name for name in (f"{BESIDE_CUDA}.so", *CUDA_PART) if (libraries / name).exists()]
    if first:
        surroundings["LD_PRELOAD"] = " ".join(filter(None, [*first, os.environ.get("LD_PRELOAD")]))
    return surroundings


def _cache() -> Path:
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache").absolute() / "rallypoint" / "npu"


def _content(torch: Path, torch_npu: Path | None) -> str:
    """A hash of what is compiled and for what: our texts, and names and sizes of the packages' libraries."""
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
    # Each of the others leads to the core, so that a name is found in whichever library it is looked up.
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
    """What it prints. It runs in the folder: a compiler that outlives us cannot write into the next one of that name,
    and no linker's option holds a path. Raises UnusableError."""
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
    """What goes wrong when the packages are imported on the libraries, None if nothing does."""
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
