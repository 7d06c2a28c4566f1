"""The ``rallypoint`` command. Each sub-command has a module, or a folder with a ``command.py``."""
