"""The devices of real workers. ``kinds.py`` has all that differs between CPUs, GPUs and NPUs."""
