"""The adapter for Hugging Face's Trainer. No other folder touches a Trainer, and ``private_names`` lists what it needs.

``saves`` and ``resizing`` serve ``prepare_trainer``, and import no framework.
``training`` adds ``round.train`` to them, with the help of the other files.
"""
