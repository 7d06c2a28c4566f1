"""The class archive only makes TLC start faster. TLC works the same if it is damaged."""

import sys

import pytest

from rallypoint.tla.tools.manifest import load_manifest, select
from rallypoint.tla.tools.tlc import run
from rallypoint.tla.tools.toolchain import class_archive, find_jar, find_java
from tools import tlc_archive


@pytest.mark.slow
def test_a_damaged_archive_is_ignored(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "prefix", str(tmp_path))
    tlc_archive.main()
    path = class_archive(find_java(), find_jar())
    whole = path.read_bytes()
    quarter = len(whole) // 4
    path.unlink()
    path.write_bytes(whole[:quarter] + bytes(2 * quarter) + whole[3 * quarter :])  # The header and the size still fit.
    [config] = select(load_manifest(), [tlc_archive.SAMPLE])
    assert config.surprises(run(config.job())) == []
