"""Reads the traces of live runs, and validates them against the model and with TLC."""
