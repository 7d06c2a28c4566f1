"""``rallypoint review``: the requirements with their evidence, and what a change means for them."""
