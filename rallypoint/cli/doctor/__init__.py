"""``rallypoint doctor``, and its probes."""
