"""The commands for jobs of our agent, and what such jobs add to the other commands."""
