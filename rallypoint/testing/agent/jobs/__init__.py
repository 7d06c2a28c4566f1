"""Whole jobs of real torchrun agents, which are judged by exit codes and the workers' environment."""
