"""The invariants that the property tests check. README.md in this folder defines each of them.

``promises/`` holds what users may rely on, and ``regressions/`` the checks of today's speed and wording.
``catalog.py`` lists those of whole jobs, which read a job's ``history.py`` in the ``situations.py`` that they are
about. ``definition.py`` gives the form of an invariant and of its exceptions.
"""
