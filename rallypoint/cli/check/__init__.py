"""``rallypoint check``, and the page that ``--html`` writes."""
