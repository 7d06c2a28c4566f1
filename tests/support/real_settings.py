"""How many examples a property gets when each of them starts real processes."""

from hypothesis import settings


def real_settings(examples, steps):
    """The two everyday profiles get only so many. Any other profile gets the number that it asks for."""
    if settings.get_current_profile_name() in ("default", "ci"):
        return settings(max_examples=examples, stateful_step_count=steps)
    return settings()
