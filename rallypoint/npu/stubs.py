"""Finds the libraries and symbols that an installed torch_npu lacks, and writes C source for their stand-ins.

A stand-in shares only its name with the original. Nothing here is taken from CANN or CUDA.
"""

from __future__ import annotations

import ctypes
import re
import subprocess
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from rallypoint.npu import elf

CORE = "libascendcl.so"  # It contains the emulation and every stand-in without a version.
MARK = "rallypoint_cann_refuse"  # Only our own libraries provide this symbol.
# A torch_npu that defines ADDS_OPTIONS registers allocator options with libc10, as torch's CUDA libraries do. Both
# register one common name, and the duplicate ends the process. If torch exports the set of names as OPTION_NAMES,
# emulation/beside_cuda.c avoids that. Older versions do not, so their CUDA libraries are replaced with stand-ins.
ADDS_OPTIONS = "_ZN3c1016CachingAllocator26AcceleratorAllocatorConfig30registerDeviceConfigParserHook"
OPTION_NAMES = "_ZN3c1016CachingAllocator26AcceleratorAllocatorConfig14getMutableKeysB5cxx11Ev"
CUDA_PART = ("libtorch_cuda.so", "libc10_cuda.so")  # torch's other libraries link to these.
LOOKED_UP = ("libopapi.so",)  # torch_npu opens these itself, and looks up functions by name.

# A CUDA build of torch reads more than an error code from these functions. They describe a machine without a GPU.
CUDA = {
    "cudaGetDeviceCount": "int cudaGetDeviceCount(int *n) { *n = 0; return 100; }",
    "cudaGetLastError": "int cudaGetLastError(void) { return 0; }",
    "cudaPeekAtLastError": "int cudaPeekAtLastError(void) { return 0; }",
    "cudaGetErrorString": 'const char *cudaGetErrorString(int e) { return "no CUDA here"; }',
    "cudaGetErrorName": 'const char *cudaGetErrorName(int e) { return "cudaErrorNoDevice"; }',
    "cudaDriverGetVersion": "int cudaDriverGetVersion(int *v) { *v = 0; return 0; }",
    "cudaRuntimeGetVersion": "int cudaRuntimeGetVersion(int *v) { *v = 0; return 0; }",
    "__cudaRegisterFatBinary": "static void *fat[8]; void **__cudaRegisterFatBinary(void *p) { return fat; }",
    "__cudaPushCallConfiguration": "unsigned __cudaPushCallConfiguration(void) { return 1; }",
    # While torch is loaded, it writes through the reference that this function returns.
    "_ZN4c10d15get_gil_checkerEv": (
        "static void *checker[64]; void *_ZN4c10d15get_gil_checkerEv(void) { return checker; }"
    ),
}
OF_CUDA = re.compile(r"lib(torch_cuda|c10_cuda|torch_nvshmem|caffe2_nvrtc)")
NO_CUDA_DEVICE = re.compile(r"cu|nccl|nvrtc|nvshmem|nvJit")
CUDA_SET_UP = re.compile(r"__cuda|nvtx")
TORCH = re.compile(r"_ZN?K?(3c10|2at|4c10d|5torch|5caffe)")


class Missing(NamedTuple):
    """The libraries that nothing provides, and their symbols. ``versioned`` groups symbols by library and version."""

    libraries: frozenset[str]
    symbols: frozenset[str]
    versioned: dict[str, dict[str, set[str]]]

    def with_more(self, library: str | None, symbol: str | None) -> Missing:
        """Add a library or symbol that the dynamic linker has asked for."""
        libraries = self.libraries | ({library} if library else set())
        return Missing(libraries, self.symbols | ({symbol} if symbol else set()), self.versioned)


def libraries_of(folders: Iterable[Path]) -> dict[str, Path]:
    """Return the shared libraries below these folders, by file name."""
    found: dict[str, Path] = {}
    for folder in folders:
        for path in sorted(folder.rglob("*.so*")):
            if path.is_file() and elf.is_elf(path):
                found.setdefault(path.name, path)
    return found


def _of_system(name: str) -> ctypes.CDLL | None:
    """Load the system's library of this name. Return None if there is none, or if it is one of our stand-ins."""
    try:
        found = ctypes.CDLL(name)
    except OSError:
        return None
    return None if hasattr(found, MARK) else found


def shares_option_names(torch: Path) -> bool:
    """Is this a CUDA build of torch that exports its set of allocator options?"""
    libraries = torch / "lib"
    return (libraries / CUDA_PART[1]).exists() and OPTION_NAMES in elf.read(libraries / "libc10.so").defined


def missing(torch: Path, torch_npu: Path | None) -> Missing:
    """Return what the two packages' libraries need, and neither they nor the system provide."""
    folders = filter(None, [torch / "lib", torch_npu])
    ours = {name: elf.read(path) for name, path in libraries_of(folders).items()}
    ours |= {path.name: elf.read(path) for path in torch.glob("_C*.so")}
    adds_options = any(symbol.startswith(ADDS_OPTIONS) for library in ours.values() for symbol in library.defined)
    if adds_options and OPTION_NAMES not in ours["libc10.so"].defined:
        ours = {name: library for name, library in ours.items() if not OF_CUDA.match(name)}
    # CUDA builds of torch find NVIDIA's packages without the linker's search path.
    beside = {path.name for path in torch.parent.glob("nvidia/*/lib/*.so*")}
    names = {name for library in ours.values() for name in library.needed} - ours.keys() - beside
    system = {name: _of_system(name) for name in names}
    libraries = {name for name, library in system.items() if library is None}
    # The symbols of Python and of the C library are already loaded.
    others = [ctypes.CDLL(None), *(library for library in system.values() if library is not None)]
    defined = frozenset[str]().union(*(library.defined for library in ours.values()))
    symbols: set[str] = set()
    versioned: dict[str, dict[str, set[str]]] = defaultdict(lambda: defaultdict(set))
    for library in ours.values():
        if libraries.isdisjoint(library.needed):
            continue
        for symbol, version in library.undefined.items():
            if version is not None and version.library in libraries:
                versioned[version.library][version.name].add(symbol)
            elif version is None and symbol not in defined and not any(hasattr(other, symbol) for other in others):
                symbols.add(symbol)
    return Missing(frozenset(libraries | set(LOOKED_UP)), frozenset(symbols), versioned)


def c_text(symbols: Iterable[str]) -> str:
    """Return the C source of the stand-ins for these symbols."""
    names = sorted(symbols)
    variables = _variables(names)
    lines = [f"int {MARK}(const char *);", "void rallypoint_cann_abort(const char *);"]
    lines += ["extern char _ZTVN10__cxxabiv117__class_type_infoE[];"]
    return "\n".join(lines + [_stand_in(name, name in variables) for name in names]) + "\n"


def _stand_in(name: str, is_variable: bool) -> str:
    if name in CUDA:
        return CUDA[name]
    if name.startswith("_ZTI"):  # This is C++ type information, from which pybind11 reads the name.
        return f'const void *{name}[4] = {{ _ZTVN10__cxxabiv117__class_type_infoE + 16, "{name[4:]}" }};'
    if is_variable or name.startswith(("_ZTV", "_ZTS")):
        return f"void *{name}[64];"
    if name.startswith("_ZTH"):  # This function initializes a thread-local variable.
        return f"void {name}(void) {{ }}"
    if CUDA_SET_UP.match(name) or TORCH.match(name):
        return f"int {name}() {{ return 0; }}"
    if NO_CUDA_DEVICE.match(name):
        return f"int {name}() {{ return 100; }}"
    if name.startswith("_Z"):
        return f'void {name}() {{ rallypoint_cann_abort("{name}"); }}'
    if "Create" in name and not name.startswith("aclrt"):  # Such a function returns a pointer.
        return f'void *{name}() {{ {MARK}("{name}"); return 0; }}'
    return f'int {name}() {{ return {MARK}("{name}"); }}'


def _variables(names: list[str]) -> set[str]:
    """Return the C++ symbols that are variables. Their demangled names have no parameter list."""
    mangled = [name for name in names if name.startswith("_ZN")]
    if not mangled:
        return set()
    ran = subprocess.run(["c++filt"], input="\n".join(mangled), capture_output=True, text=True, timeout=60, check=True)
    return {name for name, plain in zip(mangled, ran.stdout.splitlines(), strict=True) if "(" not in plain}
