"""The life of a node as one pure state machine. ``life.py`` is the place to start reading."""
