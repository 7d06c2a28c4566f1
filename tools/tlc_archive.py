"""Make TLC start faster: ``python -m tools.tlc_archive``, which ``make`` runs once.

It stores the classes that TLC loads, parsed and verified, in the Python environment (Java's class data sharing).
TLC runs the same without this archive, and Java ignores one that does not fit.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from pathlib import Path

from rallypoint.model.errors import UnusableError
from rallypoint.tla.tools.manifest import load_manifest, select
from rallypoint.tla.tools.tlc import state_graphs
from rallypoint.tla.tools.toolchain import class_archive, find_jar, find_java

SAMPLE = "dead-participant"
"""A small configuration with invariants and liveness, so that TLC loads most of its classes."""


def main() -> None:
    java, jar = find_java(), find_jar()
    archive = class_archive(java, jar)
    archive.unlink(missing_ok=True)
    with tempfile.TemporaryDirectory(dir=archive.parent) as place:
        classes, unfinished = Path(place, "classes"), Path(place, "archive")
        os.environ["JAVA_TOOL_OPTIONS"] = f'-XX:DumpLoadedClassList="{classes}"'
        next(state_graphs([select(load_manifest(), [SAMPLE])[0].job()], 1))
        del os.environ["JAVA_TOOL_OPTIONS"]
        options = ["-Xshare:dump", f"-XX:SharedClassListFile={classes}", f"-XX:SharedArchiveFile={unfinished}"]
        subprocess.run([java.path, *options, "-cp", jar.path], timeout=300, check=True)
        unfinished.replace(archive)


if __name__ == "__main__":
    try:
        main()
    except (UnusableError, OSError, subprocess.SubprocessError) as error:
        sys.exit(f"no class archive for TLC: {error}")
