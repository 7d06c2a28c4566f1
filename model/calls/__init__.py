"""The overlapping calls of one handler, on any protocol. Its twin is ``Calls.tla``."""
