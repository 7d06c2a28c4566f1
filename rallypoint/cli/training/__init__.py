"""What the helpers for training add to the commands."""
