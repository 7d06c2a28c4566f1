"""The invariants of whole jobs, which ``catalog.py`` lists.

``promises/`` holds what users may rely on, and ``regressions/`` the checks of today's speed and wording. Both read a
job's ``history.py`` in the ``situations.py`` that they are about.
"""
