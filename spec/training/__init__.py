"""The requirements of the helpers for training scripts."""
