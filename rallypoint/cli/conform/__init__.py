"""``rallypoint conform``: PyTorch's own tests, in processes of their own."""
