"""``rallypoint review --since``: reviews the changes of a clone. ``command.py`` is where it begins."""
