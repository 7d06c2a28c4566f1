"""Performs for ``rallypoint.checkpoints`` what ``model/training/checkpoints/`` decides. It imports no framework.

Every script uses ``files``, ``marks``, ``folder``, ``owner``, ``group`` and ``start``. Read them in this order.
The folders of Hugging Face's Trainer also need ``publishing`` and ``trainer_files``. Its adapter is
``impl/training/trainer``. ``rollback`` serves both.
"""
