"""Compares the specification of the hand-over with its model."""
