"""Describes the models of the helpers for training in words."""
