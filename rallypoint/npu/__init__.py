"""Runs the workers of the checks on NPUs, and emulates CANN so that torch-npu works without hardware.

Only the checks and the tests use this package. A job on NPUs does not need it. ``README.md`` describes the emulation::

    cann.py         chooses between real NPUs and the emulation
    pool.py         leases devices to the jobs of a check
    worker.py       the worker that compares its rank and world size with the others, by a collective
    build.py        builds and caches the emulation
    emulation/      its sources in C
    stubs.py        writes stand-ins for the other symbols that torch_npu needs, which ``elf.py`` reads
"""
