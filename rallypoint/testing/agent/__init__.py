"""The property test of whole jobs: ``JobMachine`` in ``machine.py``, and what ``simulate`` and ``compare`` run::

where a job runs        real.py, real_host.py, jobs/ (whole jobs of torchrun), simulation/
what happens to it      moves.py, generator.py, random_job.py, choices.py, run.py
what must hold          invariants/
many jobs               campaign.py, target.py, search.py, comparison.py, reporting.py
"""
