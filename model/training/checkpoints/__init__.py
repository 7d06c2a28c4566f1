"""The decisions of ``rallypoint.checkpoints``: what to resume from, what to delete, and where the data goes on."""
