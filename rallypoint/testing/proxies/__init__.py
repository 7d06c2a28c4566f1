"""Proxies between a node and its store, which lose, delay and hold back requests."""
