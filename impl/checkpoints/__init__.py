"""Performs for ``rallypoint.checkpoints`` what ``model/checkpoints/`` decides. It imports no framework.

Every script uses ``files``, ``folder``, ``group`` and ``start``, which are best read in this order.
Hugging Face's Trainer also needs ``publishing``, ``trainer_files``, ``resizing`` and ``trainer``.
``rollback`` serves both.
"""
