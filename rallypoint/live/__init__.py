"""Tools that run and inspect real processes, for the checks and for ``rallypoint status``. No job imports them.

The property tests that use these tools are in ``rallypoint.testing``::

    processes/      start, isolate and end the processes of a check
    proxies/        lose, delay and hold back requests between a node and its store
    jobs/           run whole jobs of torchrun agents
    model_walks/    make live nodes follow a path of the model
    traces/         read recorded runs, and validate them against the model and with TLC
    mutants/        plant bugs that this validation must reject
    history/        read the history files under ``--log-dir``, for ``status``
"""
