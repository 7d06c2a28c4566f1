"""Starts, isolates and ends the real processes of a live check."""
