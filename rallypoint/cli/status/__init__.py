"""``rallypoint status``: how a run is read, judged and told."""
