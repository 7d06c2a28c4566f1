"""The adapter to PyTorch: its agent with its private names, its signals and its command line."""
