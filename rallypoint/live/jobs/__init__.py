"""The rig for real torchrun agents, and scripted jobs that are judged by exit codes and the workers' environment."""
