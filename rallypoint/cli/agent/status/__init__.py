"""``rallypoint status``: the report of a live run, as text, JSON or metrics."""
