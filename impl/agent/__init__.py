"""The agent that runs a node's workers, and everything that touches PyTorch's agent and launcher."""
