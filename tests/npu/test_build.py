"""The emulation is built once and atomically, and a missing prerequisite is reported in one line."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from rallypoint.model.errors import UnusableError
from rallypoint.npu import build, cann, stubs
from rallypoint.npu.cann import Cann

BUILD = "from rallypoint.npu.cann import find_cann; print(find_cann(2).environment['LD_LIBRARY_PATH'])"

MISSING = """
import importlib.util, pathlib
from rallypoint.npu import cann, stubs
torch = pathlib.Path(importlib.util.find_spec("torch").submodule_search_locations[0])
found = stubs.missing(torch, cann.find_torch_npu())
print(*found.libraries, *found.symbols)
"""


@pytest.fixture
def cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, emulation: None) -> Path:
    """Return an empty cache for the emulation."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    return tmp_path


@pytest.mark.ci
def test_without_a_compiler_one_line_says_so(cache: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(build, "COMPILER", ["/nowhere/cc"])
    monkeypatch.setattr(stubs, "missing", lambda *_: None)  # It takes seconds, and only the linker needs its result.
    with pytest.raises(UnusableError, match=r"^no C compiler.*\(/nowhere/cc\): install gcc.*$"):
        cann.find_cann(2)
    assert list(cache.rglob("*.so")) == []


@pytest.mark.ci
def test_a_text_that_does_not_compile_is_shown(cache: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(build, "FLAGS", [*build.FLAGS, "-no-such-flag"])
    monkeypatch.setattr(stubs, "missing", lambda *_: None)  # It takes seconds, and only the linker needs its result.
    with pytest.raises(UnusableError, match="does not compile"):
        cann.find_cann(2)
    assert list(cache.rglob("*.so")) == []


@pytest.mark.slow
def test_any_folder_will_do_and_what_a_killed_build_left_is_removed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, cache: Path
) -> None:
    """A shell or the linker would split these names, and a relative one depends on the working directory."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", "a, b 'c'")
    entries = tmp_path / "a, b 'c'" / "rallypoint" / "npu"
    left = entries / "building" / "left"
    left.mkdir(parents=True)
    found = cann.find_cann(2).environment["LD_LIBRARY_PATH"].split(":")[0]
    assert [str(one) for one in entries.iterdir()] == [found]


@pytest.mark.ci
def test_a_build_that_another_process_holds_up_is_named(cache: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(build, "LONGEST", 0.2)
    entries = cache / "rallypoint" / "npu"
    entries.mkdir(parents=True)
    with build._workshop(entries), pytest.raises(UnusableError, match="another process builds"):
        cann.find_cann(2)


@pytest.mark.ci
def test_a_cache_that_cannot_be_written_is_named(cache: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file = cache / "file"
    file.touch()
    monkeypatch.setenv("XDG_CACHE_HOME", str(file))
    with pytest.raises(UnusableError, match="set XDG_CACHE_HOME"):
        cann.find_cann(2)


def test_without_torch_npu_one_line_says_how_to_get_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(cann.PLACE, str(tmp_path))
    monkeypatch.setattr(sys, "prefix", str(tmp_path))
    monkeypatch.setattr(sys, "path", [str(tmp_path)])
    with pytest.raises(UnusableError, match=r"^no torch_npu .*: pip install --no-deps --target"):
        cann.find_cann(2)


def test_a_torch_npu_for_another_torch_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("torch_npu", "torch_npu-2.1.0.post9.dist-info"):
        (tmp_path / name).mkdir()
    (tmp_path / "torch_npu" / "__init__.py").touch()
    monkeypatch.setenv(cann.PLACE, str(tmp_path))
    with pytest.raises(UnusableError, match=r"^torch_npu 2.1.0 does not fit torch 2[0-9.]+ .* torch-npu==2"):
        cann.find_cann(2)


def test_a_real_npu_that_does_not_answer_is_one_line(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "torch_npu").mkdir()
    (tmp_path / "torch_npu" / "__init__.py").touch()
    (tmp_path / "torch.py").write_text("import time; time.sleep(60)")
    monkeypatch.setenv(cann.PLACE, str(tmp_path))
    monkeypatch.setattr(cann, "DRIVER", tmp_path)
    monkeypatch.setattr(cann, "IMPORTING", 0.5)
    with pytest.raises(UnusableError, match="the NPU does not answer"):
        cann.find_cann(1)


@pytest.mark.parametrize(
    ("said", "remedy"),
    [("Duplicated key 'x' found", "install torch's CPU build"), ("no libascendcl.so", "source CANN's set_env.sh")],
)
def test_a_real_npu_that_cannot_be_used_is_one_line(
    said: str, remedy: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "torch.py").touch()
    (tmp_path / "torch_npu").mkdir()
    (tmp_path / "torch_npu" / "__init__.py").write_text(f"raise ValueError({said!r})\n")
    monkeypatch.setenv(cann.PLACE, str(tmp_path))
    monkeypatch.setattr(cann, "DRIVER", tmp_path)
    with pytest.raises(UnusableError, match=remedy):
        cann.find_cann(1)


@pytest.mark.ci
@pytest.mark.usefixtures("emulation")
def test_emulated_libraries_are_not_mistaken_for_system_libraries(cann: Cann) -> None:
    """Every process that runs on the emulation has our libraries on the linker's path."""
    ran = subprocess.run(
        [sys.executable, "-c", MISSING], env=cann.environment, capture_output=True, text=True, timeout=120, check=False
    )
    assert ran.returncode == 0, ran.stderr
    missing = ran.stdout.split()
    assert {stubs.CORE, "libhccl.so", "aclrtSetDevice"} <= set(missing)


def test_what_must_come_before_torchs_own_libraries_is_loaded_first(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """These libraries are built only for CUDA builds of torch."""
    monkeypatch.setenv("LD_PRELOAD", "another.so")
    for name in ("beside_cuda.so", "libc10.so", "libtorch_cuda.so"):
        (tmp_path / name).touch()
    first = build.environment(tmp_path, tmp_path)["LD_PRELOAD"]
    assert first == "beside_cuda.so libtorch_cuda.so another.so"
    (tmp_path / "beside_cuda.so").unlink()
    (tmp_path / "libtorch_cuda.so").unlink()
    assert build.environment(tmp_path, tmp_path)["LD_PRELOAD"] == "another.so"


@pytest.mark.slow
def test_stub_libraries_are_built_for_torch_without_torch_npu(cache: Path) -> None:
    torch = cann._package("torch", "install it")
    libraries = build.built(torch, None, "none")
    surroundings = build.environment(libraries, None)
    assert surroundings["LD_LIBRARY_PATH"].split(":")[0] == str(libraries)
    assert surroundings.get("PYTHONPATH") == os.environ.get("PYTHONPATH")


@pytest.mark.slow
def test_two_that_build_at_once_end_with_one_build(cache: Path) -> None:
    running = [subprocess.Popen([sys.executable, "-c", BUILD], stdout=subprocess.PIPE, text=True) for _ in range(2)]
    said = [process.communicate(timeout=240)[0] for process in running]
    assert [process.returncode for process in running] == [0, 0]
    assert said[0] == said[1]
    assert len(list((cache / "rallypoint" / "npu").iterdir())) == 1
