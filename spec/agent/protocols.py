"""The agent's models."""

from __future__ import annotations

from typing import Any

from rallypoint.spec.parts import Parts, Protocol


def _load_job() -> Parts[Any, Any]:
    from rallypoint.model.agent.job import state, system
    from rallypoint.spec.agent import job
    from rallypoint.tla.tools.agent import twin_job

    return Parts[system.Config, state.State](system, job, twin_job)


def _load_lifetime() -> Parts[Any, Any]:
    from rallypoint.model.agent.lifetime import system
    from rallypoint.spec.agent import lifetime
    from rallypoint.tla.tools.agent import twin_lifetime

    return Parts[system.Config, system.State](system, lifetime, twin_lifetime)


JOB = Protocol("job", "Job", "job", _load_job, "agent", has_proof=True)
"""The job that runs above any of the protocols."""
LIFETIME = Protocol("lifetime", "Lifetime", "workers' lifetime", _load_lifetime, "agent")
"""The lease on a member's workers, with the clocks that the job's model leaves out."""
MODELS = (JOB, LIFETIME)
