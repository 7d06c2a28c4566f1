"""The side of an agent that faces its own processes. It performs what ``model/agent/workers`` decides."""
