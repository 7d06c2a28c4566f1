"""The hand-over of the training's state between workers that keep their process. Its twin is ``Handover.tla``."""
