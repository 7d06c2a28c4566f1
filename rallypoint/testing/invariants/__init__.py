"""The invariants that the property tests check on whole jobs. docs/verification/invariants.md defines each of them.

``promises/`` holds what users may rely on, and ``regressions/`` the checks of today's speed and wording.
``catalog.py`` lists both, and ``definition.py`` gives the form of an invariant and of its exceptions.
They read a job's ``history.py``, in the ``situations.py`` that they are about.
"""
