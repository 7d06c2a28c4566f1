"""Commands for rallypoint's developers. Run one in the root of a clone, as ``python -m tools.NAME``."""
