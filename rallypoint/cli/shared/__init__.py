"""The helpers that several commands share."""
