"""Performs for ``rallypoint.checkpoints`` what ``model/checkpoints/`` decides. It imports no framework.

Every script uses ``files``, ``marks``, ``folder``, ``owner``, ``group`` and ``start``. Read them in this order.
Hugging Face's Trainer also needs ``publishing``, ``trainer_files``, ``resizing`` and ``trainer``.
``rollback`` serves both.
"""
