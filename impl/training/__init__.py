"""The helpers for training scripts.

They run inside the workers::

    checkpoints/    saves and resumes for ``rallypoint.checkpoints``
    rounds/         runs inside a worker that keeps its process from round to round
    trainer/        adapts Hugging Face's Trainer
"""
