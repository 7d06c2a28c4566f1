"""The probes of ``rallypoint doctor`` against environments that are broken in one way each."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from base64 import b64encode
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest

from rallypoint.cli.doctor import probes, servers
from rallypoint.cli.doctor.command import absent_features
from rallypoint.cli.doctor.conditions import Condition, Finding, Probe, Verdict, examine, run
from rallypoint.impl.etcd_server import EtcdServer, find_etcd
from rallypoint.testing.processes.child import wait_until


def healthy() -> Finding:
    print("this is not the answer")
    return Finding(Verdict.OK, "fine — ünïcode", "")


def crashing() -> Finding:
    os.kill(os.getpid(), signal.SIGSEGV)
    return healthy()


def failing() -> Finding:
    raise RuntimeError("no such thing")


def hanging(pid_file: str) -> Finding:
    Path(pid_file).write_text(str(os.getpid()))
    signal.pause()
    return healthy()


def missing() -> Finding:
    return Finding(Verdict.MISSING, "not there", "get one")


@pytest.mark.ci
def test_a_finding_comes_back_whole() -> None:
    assert run(Probe("healthy", healthy)) == Finding(Verdict.OK, "fine — ünïcode", "")


@pytest.mark.ci
def test_a_crash_is_a_finding() -> None:
    finding = run(Probe("crashing", crashing))
    assert finding.verdict is Verdict.BROKEN
    assert "SIGSEGV" in finding.found


def test_an_exception_is_a_finding() -> None:
    finding = run(Probe("failing", failing))
    assert (finding.verdict, finding.found) == (Verdict.BROKEN, "RuntimeError: no such thing")


@pytest.mark.ci
def test_a_hang_is_ended_in_time(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pid_file = tmp_path / "pid"

    class Hanging(subprocess.Popen):
        """The probe's time begins when it hangs, however long its imports take."""

        def __init__(self, *arguments, **options):
            super().__init__(*arguments, **options)
            assert wait_until(lambda: pid_file.exists() and pid_file.read_text(), 120)

    monkeypatch.setattr(subprocess, "Popen", Hanging)
    finding = run(Probe("hanging", hanging, seconds=0.1, arguments=(str(pid_file),)))
    assert (finding.verdict, finding.found) == (Verdict.BROKEN, "no answer in 0.1 s")
    with pytest.raises(ProcessLookupError):
        os.kill(int(pid_file.read_text()), 0)


def test_no_child_process_means_not_checked(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "executable", "/nonexistent/python")
    assert run(Probe("healthy", healthy)).verdict is Verdict.NOT_CHECKED


@pytest.mark.ci
def test_what_needs_an_unmet_condition_is_not_checked() -> None:
    chain = [
        Probe("first", missing),
        Probe("second", healthy, needs=("first",)),
        Probe("third", healthy, needs=("second",)),
    ]
    found = {condition.name: condition for condition in examine(chain)}
    assert found["second"].verdict is Verdict.NOT_CHECKED
    assert found["second"].found == "needs: first"
    assert found["third"].found == "needs: second"
    assert not any(condition.met for condition in found.values())


def test_an_optional_feature_is_one_line_only_if_no_part_of_it_is_installed() -> None:
    def lines(*verdicts: Verdict) -> list[str]:
        parts = [Condition("part", verdict, "", "", "NPU workers on real devices", 0) for verdict in verdicts]
        return list(absent_features(parts).values())

    [line] = lines(Verdict.ABSENT, Verdict.NOT_CHECKED, Verdict.ABSENT)
    assert line.startswith("optional, not installed: Ascend NPUs → install ")
    assert lines(Verdict.OK, Verdict.ABSENT) == lines(Verdict.BROKEN, Verdict.ABSENT) == []
    assert lines(Verdict.NOT_CHECKED) == []


@pytest.mark.ci
def test_a_missing_optional_dependency_is_no_failure() -> None:
    (condition,) = examine([Probe("npu", missing, only_for="NPU workers")])
    assert condition.todo == missing().todo
    assert condition.verdict is Verdict.ABSENT
    assert condition.found == "not there; optional, used for NPU workers"
    assert condition.met


def probe(name: str) -> Probe:
    return next(probe for probe in probes.ENVIRONMENT if probe.name == name)


@pytest.fixture
def modules(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder whose modules come before the installed ones."""
    monkeypatch.syspath_prepend(str(tmp_path))
    return tmp_path


def test_another_package_named_etcd_is_not_python_etcd(modules: Path) -> None:
    (modules / "etcd.py").write_text("VERSION = 2\n")
    finding = run(probe("python-etcd"))
    assert finding.verdict is Verdict.BROKEN
    assert str(modules / "etcd.py") in finding.found


def test_no_module_etcd_is_missing(modules: Path) -> None:
    (modules / "etcd.py").write_text("raise ModuleNotFoundError('gone', name='etcd')\n")
    assert run(probe("python-etcd")) == Finding(Verdict.MISSING, "no module etcd", "pip install python-etcd")


def test_a_urllib3_that_python_etcd_cannot_use_is_found(modules: Path) -> None:
    (modules / "etcd.py").write_text("class Client: pass\n")
    (modules / "urllib3.py").write_text("__version__ = '2.6.0'\nclass HTTPResponse: pass\n")
    finding = run(probe("python-etcd"))
    assert finding.verdict is Verdict.BROKEN
    assert finding.todo == "pip install 'urllib3!=2.6.0'"


@pytest.mark.parametrize(
    ("code", "verdict", "said"),
    [
        ("raise ModuleNotFoundError('gone', name='torch')", Verdict.MISSING, "no module torch"),
        ("raise ModuleNotFoundError('sympy is gone', name='sympy')", Verdict.BROKEN, "sympy is gone"),
        ("raise OSError('libgomp.so: cannot open')", Verdict.BROKEN, "import torch: OSError: libgomp.so: cannot open"),
        ("__version__ = '2.6.1+cpu'", Verdict.BROKEN, "2.6.1+cpu is older than 2.7"),
        (
            "__version__ = '2.13.0'\nclass distributed:\n is_available = staticmethod(lambda: False)",
            Verdict.BROKEN,
            "2.13.0 is a build without gloo process groups",
        ),
    ],
)
@pytest.mark.ci
def test_an_unusable_torch_is_reported(modules: Path, code: str, verdict: Verdict, said: str) -> None:
    (modules / "torch.py").write_text(code + "\n")
    finding = run(probe("torch"))
    assert finding.verdict is verdict
    assert said in finding.found


@pytest.mark.ci
def test_a_torch_npu_without_cann_is_reported(modules: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    refusal = "raise ImportError('libascendcl.so: cannot open shared object file')\n"
    (modules / "torch_npu.py").write_text(refusal)
    (modules / "torch.py").write_text(
        f"import os\nif os.environ.get('{probes.AUTOLOAD}', '1') == '1':\n    import torch_npu\n"
        "__version__ = '2.13.0'\nclass distributed:\n is_available = is_gloo_available = staticmethod(lambda: True)\n"
    )
    not_a_library(modules, monkeypatch)
    monkeypatch.delenv(probes.AUTOLOAD, raising=False)
    for name in ("torch", "device autoload"):
        finding = run(probe(name))
        assert finding.verdict is Verdict.BROKEN
        assert f"export {probes.AUTOLOAD}=0" in finding.todo
    (condition,) = examine([probe("torch_npu")])
    assert condition.verdict is Verdict.BROKEN
    assert "libascendcl.so" in condition.found
    assert condition.met
    monkeypatch.setenv(probes.AUTOLOAD, "0")
    for name in ("torch", "device autoload"):
        assert run(probe(name)).verdict is Verdict.OK


def not_a_library(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (folder / "libascendcl.so").write_bytes(b"not an ELF file" * 100)
    monkeypatch.setenv("LD_LIBRARY_PATH", str(folder))


def test_a_cann_library_that_cannot_be_loaded_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    not_a_library(tmp_path, monkeypatch)
    finding = run(probe("CANN"))
    assert finding.verdict is Verdict.BROKEN
    assert "libascendcl.so" in finding.found


def test_an_unwritable_temporary_directory_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Path, "write_bytes", refuse_to_write)
    assert probes.temporary_directory().verdict is Verdict.BROKEN


def refuse_to_write(path: Path, data: bytes) -> int:
    raise OSError(28, "No space left on device")


def test_a_localhost_that_cannot_be_bound_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    outside = [(2, 1, 6, "", ("192.0.2.1", 0))]
    monkeypatch.setattr("socket.getaddrinfo", lambda *_, **__: outside)
    finding = probes.localhost_port()
    assert finding.verdict is Verdict.BROKEN
    assert finding.found.startswith("192.0.2.1: ")


@pytest.mark.parametrize(
    ("absent", "verdict", "todo"),
    [
        ({"libatb.so"}, Verdict.BROKEN, "NNAL"),
        ({"libopapi.so", "libhccl.so"}, Verdict.BROKEN, "kernels"),
        (set(probes.CANN_LIBRARIES), Verdict.MISSING, "the CANN toolkit"),
    ],
)
def test_a_cann_library_that_is_missing_is_named_with_its_remedy(
    monkeypatch: pytest.MonkeyPatch, absent: set[str], verdict: Verdict, todo: str
) -> None:
    def load(name: str) -> None:
        if name in absent:
            raise OSError(f"{name}: cannot open shared object file: No such file or directory")

    monkeypatch.setattr("ctypes.CDLL", load)
    monkeypatch.delenv("ASCEND_TOOLKIT_HOME", raising=False)
    monkeypatch.delenv("ASCEND_HOME_PATH", raising=False)
    finding = probes.cann()
    assert finding.verdict is verdict
    assert {name for name in probes.CANN_LIBRARIES if name in finding.found} == absent
    assert todo in finding.todo


def test_a_torch_npu_apart_from_other_packages_is_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "torch_npu").mkdir()
    (tmp_path / "torch_npu" / "__init__.py").touch()
    (tmp_path / "torch_npu-2.13.0.dist-info").mkdir()
    monkeypatch.setenv("RALLYPOINT_NPU", str(tmp_path))
    finding = probes._torch_npu_apart()
    assert finding.verdict is Verdict.OK
    assert finding.found.startswith("2.13.0, apart")


def test_without_a_compiler_there_is_no_emulation(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CC", "/nonexistent/cc")
    (condition,) = examine([probe("CANN emulation")])
    assert condition.verdict is Verdict.ABSENT
    assert "/nonexistent/cc" in condition.found
    assert "CC=" in condition.todo
    assert condition.met


def found_on(server: EtcdServer, **access: str) -> tuple[Finding, Finding]:
    """What doctor finds on an etcd with these options."""
    options = json.dumps({"prefix": None, "protocol": "http", **access})
    return servers.etcd(server.get_endpoint(), options), servers.etcd_api(server.get_endpoint(), options)


def post(server: EtcdServer, path: str, **body: object) -> None:
    with urlopen(f"http://{server.get_endpoint()}/v3/{path}", json.dumps(body).encode(), timeout=120):
        pass


def fill(server: EtcdServer) -> None:
    for _ in range(100):
        post(server, "kv/put", key="YQ==", value=b64encode(bytes(9000)).decode())


def test_a_full_etcd_is_reported_with_its_remedy() -> None:
    with EtcdServer(extra_args=["--quota-backend-bytes=16384"]) as server:
        with pytest.raises(HTTPError):
            fill(server)
        finding, _ = found_on(server)
    assert finding.verdict is Verdict.BROKEN
    assert "NOSPACE" in finding.found
    assert "defragment" in finding.todo


@pytest.mark.ci
def test_doctor_tries_a_user_on_both_apis(tmp_path: Path) -> None:
    right, wrong = tmp_path / "right", tmp_path / "wrong"
    right.write_text("secret")
    wrong.write_text("guessed")
    for enable_v2 in (False, True):
        with EtcdServer(enable_v2=enable_v2) as server:
            post(server, "auth/user/add", name="root", password="secret")
            post(server, "auth/role/add", name="root")
            post(server, "auth/user/grant", user="root", role="root")
            post(server, "auth/enable")
            nobody = found_on(server)[1]
            known = found_on(server, username="root", password_file=str(right))[1]
            unknown = found_on(server, username="root", password_file=str(wrong))[1]
        assert (nobody.verdict, known.verdict, unknown.verdict) == (Verdict.OK, Verdict.OK, Verdict.BROKEN)
        assert ("--username" in nobody.found) is not enable_v2
        assert ("v2 is open to all" in known.found) is enable_v2
        assert unknown.found == "v3: etcd refused the user"
        assert "password" in unknown.todo


def test_doctor_warns_of_an_etcd_with_known_faults(etcd_server: EtcdServer) -> None:
    assert all(map(servers.is_outdated, ["3.3.27", "3.4.41", "3.5.1", "3.5.35", "3.6.0-rc.1", "3.6.8"]))
    assert not any(map(servers.is_outdated, ["3.4.42", "3.5.36", "3.5.37", "3.6.9", "3.6.14", "3.7.0", "4.0.0"]))
    finding, _ = found_on(etcd_server)
    assert finding.verdict is Verdict.OK
    assert ("upgrade to etcd 3.4.42, 3.5.36, 3.6.9" in finding.todo) is servers.is_outdated(find_etcd().version)
