"""Bugs that a test or a schedule can plant in the live code, to show that the checks find them."""
