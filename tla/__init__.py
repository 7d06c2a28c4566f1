"""The protocol in TLA+, and the tools around it: run TLC, read what it prints, compare state graphs."""

from pathlib import Path

SPEC_DIR = Path(__file__).parent
"""Where the ``.tla`` files and the manifest are. No run of TLC writes there."""
