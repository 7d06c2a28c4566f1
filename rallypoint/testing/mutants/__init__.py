"""Bugs that are planted in the live code or in its traces, to show that validation rejects them."""
