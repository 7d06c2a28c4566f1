"""The commands that change a running job: ``drain``, ``restart`` and ``stop``."""
