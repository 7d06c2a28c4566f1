"""The side of an agent that faces the store and the other nodes. It performs what ``model/agent/job`` decides."""
