"""Makes an installation work without the links in rallypoint/, and in a used clone. The rest is in pyproject.toml.

A ZIP archive, or a clone with core.symlinks=false, has a small text file in the place of each link.
"""

import contextlib
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from setuptools import Distribution, find_packages, setup

LINKED_FOLDERS = ("impl", "model", "spec", "tla")


def unlinked_folders() -> list[str]:
    return [name for name in LINKED_FOLDERS if not Path("rallypoint", name).is_dir()]


def restore_links() -> None:
    """Make the links where the file system has any, because mypy and the tests find the folders by them."""
    for name in unlinked_folders():
        with contextlib.suppress(OSError):
            link = Path("rallypoint", f"{name}.link")
            link.symlink_to(Path("..", name), target_is_directory=True)
            link.replace(link.with_name(name))


class DistributionWithFolders(Distribution):
    """Takes the packages that have no link from the top level."""

    def parse_config_files(self, *args: Any, **kwargs: Any) -> None:
        super().parse_config_files(*args, **kwargs)
        for name in unlinked_folders():
            self.package_dir = {**(self.package_dir or {}), f"rallypoint.{name}": name}
            self.packages += [f"rallypoint.{package}" for package in find_packages(include=[name, f"{name}.*"])]


if "editable_wheel" in sys.argv:
    restore_links()
with TemporaryDirectory() as folder:  # setuptools would also pack the modules that an earlier build has left in build/.
    setup(distclass=DistributionWithFolders, options={"build": {"build_base": folder}})
