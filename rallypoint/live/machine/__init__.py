"""The machine that draws jobs, plays them with real processes and faults, judges them, and makes failing ones smaller.

A job is a ``script``, drawn by ``draw``. A ``player`` carries it out on a ``stage``, where each ``worker`` has a
``seat`` and a ``judge`` looks on. A ``session`` plays many on one of the ``servers``; ``run`` and ``find`` start there.
What a protocol adds (``backend``) is in the file of its name.
"""
