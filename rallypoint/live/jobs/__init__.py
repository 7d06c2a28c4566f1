"""Property tests of whole jobs: real torchrun agents, judged by their exit codes and their workers' environment."""
