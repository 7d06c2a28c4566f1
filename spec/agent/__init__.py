"""The requirements of the agent."""
