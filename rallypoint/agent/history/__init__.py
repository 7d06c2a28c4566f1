"""Reads the history that agents write under ``--log-dir``, for ``status`` and for the simulation."""
