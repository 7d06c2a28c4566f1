"""Finds what the job runner adds to the reference, which imports nothing of it and works without it."""

from __future__ import annotations

from importlib import import_module
from pathlib import Path
from types import ModuleType

LAYERS = ("agent", "training")
"""The folders with these names hold the job runner. Whatever is in neither is the reference."""


def additions(package: str, module: str) -> list[ModuleType]:
    """Import the module of this name from each layer of a package that has one, such as ``cli/agent/commands.py``."""
    folder = Path(__file__).with_name(package)
    layers = [layer for layer in LAYERS if folder.joinpath(layer, *module.split(".")).with_suffix(".py").is_file()]
    return [import_module(f"rallypoint.{package}.{layer}.{module}") for layer in layers]
