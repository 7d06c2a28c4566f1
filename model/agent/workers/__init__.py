"""The decisions about the workers of one node: how they are stopped, whether they hang, and why they have failed."""
