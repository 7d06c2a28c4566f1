"""The process that looks after a program and its directory."""

from pathlib import Path

from rallypoint.impl.server.process import SupervisedProcess


def test_a_late_reaper_does_not_bring_back_the_parent_of_its_directory(tmp_path: Path) -> None:
    process = SupervisedProcess(["true"], directory=str(tmp_path / "removed" / "data"))
    end = process.ended(20)
    process.close()
    assert end is not None
    assert "No such file or directory" in end.tail
    assert not any(tmp_path.iterdir())
