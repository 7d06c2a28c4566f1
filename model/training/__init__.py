"""The decisions of the helpers for training scripts: checkpoints, and the hand-over of a kept state."""
