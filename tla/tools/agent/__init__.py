"""Compares the agent's specifications with its models and its recorded runs."""
