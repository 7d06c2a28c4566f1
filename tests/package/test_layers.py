"""Each folder imports only from the layers below it, and a protocol with a missing part does not pass mypy."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from rallypoint.live.network import isolated

ROOT = Path(__file__).parents[2]
BASE = ("model.errors", "model.text", "model.job", "impl.core")
MAY_IMPORT = {
    "model": (),
    "impl/core": BASE,
    "impl/agent": BASE,
    "impl/transport": (*BASE, "model.etcd.store"),
    "impl/server": (*BASE, "impl.transport", "impl.etcd_server"),
    "impl/dynamic": (*BASE, "model.dynamic", "impl.transport.tcpstore", "impl.transport.bell"),
    "impl/etcd": (*BASE, "model.etcd", "impl.transport", "impl.etcd_store", "impl.etcd_options"),
    "impl/etcd3": (*BASE, "model.etcd3", "impl.transport", "impl.etcd_store", "impl.etcd_options"),
}


@pytest.mark.parametrize("folder", MAY_IMPORT)
def test_a_layer_imports_only_what_lies_below_it(folder):
    allowed = tuple(f"{name}." for name in (*MAY_IMPORT[folder], folder.replace("/", ".")))
    source = "".join(file.read_text() for file in (ROOT / folder).rglob("*.py"))
    imported = set(re.findall(r"^ *(?:from|import) rallypoint\.([\w.]+)", source, re.M))
    assert imported
    assert {name for name in imported if not f"{name}.".startswith(allowed)} == set()


@pytest.mark.ci
@isolated(120)
def test_a_job_on_c10d_imports_nothing_of_etcd():
    program = """
import sys, torch.distributed.run
torch.distributed.run.main(["--rdzv-backend=rallypoint-c10d", "--no-python", "true"])
print([name for name in sys.modules if "etcd" in name])
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "[]\n"


@pytest.mark.ci
def test_mypy_rejects_a_protocol_with_a_missing_part(tmp_path):
    package = tmp_path / "rallypoint"
    for folder in ("model", "impl", "spec", "tla", "cli"):
        shutil.copytree(ROOT / folder, package / folder)
    parts = {"model/etcd3/system.py": "leased", "tla/tools/twin_etcd3.py": "tla_state", "model/etcd3/worker.py": "want"}
    for file, name in (parts | {"impl/etcd3/client.py": "renew"}).items():
        (package / file).write_text((package / file).read_text().replace(f"def {name}(", "def gone("))
    command = [sys.executable, "-m", "mypy", "--no-site-packages", "--ignore-missing-imports", "-p", "rallypoint"]
    said = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=600, check=False).stdout
    assert set(re.findall(r'is missing following "(\w+)" protocol member', said)) >= {
        "System",
        "Twin",
        "Machine",
        "Client",
    }
