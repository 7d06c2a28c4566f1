"""The ``rallypoint`` command: a file for each sub-command, or a folder whose ``command.py`` it is."""
