"""The models of the helpers for training."""

from __future__ import annotations

from typing import Any

from rallypoint.spec.parts import Parts, Protocol


def _load_handover() -> Parts[Any, Any]:
    from rallypoint.model.training.handover import system
    from rallypoint.spec.training import handover
    from rallypoint.tla.tools.training import twin_handover

    return Parts[system.Config, system.State](system, handover, twin_handover)


HANDOVER = Protocol("handover", "Handover", "state's hand-over", _load_handover, "training")
"""How workers that keep their process carry the training's state into the next round."""
MODELS = (HANDOVER,)
