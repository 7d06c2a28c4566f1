"""The scenarios that need whole agents of torchrun."""
