"""``rallypoint explore``, and the page of ``--serve``."""
