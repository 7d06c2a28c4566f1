"""The parts of ``rallypoint check`` that run whole jobs."""
