"""The TLA+ specifications, and the tools that run TLC, read what it prints and compare state graphs.

The reference's modules are in this folder, and the others in ``agent/`` and ``training/``. No module needs one of
another folder, so plain TLC and the editors need no search path.
"""

from pathlib import Path

SPEC_DIR = Path(__file__).parent
"""Where the ``.tla`` files and the manifests are. No run of TLC writes there."""


def find_files(pattern: str, folder: Path = SPEC_DIR) -> list[Path]:
    """Return the matching files of a folder and of its ``agent/`` and ``training/``, sorted by name.

    Of two files with one name, only the first in that order of the folders is returned.
    """
    found = {file.name: file for layer in ("training", "agent", "") for file in (folder / layer).glob(pattern)}
    return [found[name] for name in sorted(found)]


def find_file(name: str, folder: Path = SPEC_DIR) -> Path:
    """Return where a file of this name is, as ``find_files`` does. A missing file belongs into the folder itself."""
    places = (folder / layer / name for layer in ("", "agent", "training"))
    return next(filter(Path.is_file, places), folder / name)
