"""Describes the agent's models in words."""
