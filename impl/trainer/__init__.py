"""Runs Hugging Face's Trainer in the rounds of a job. It joins ``impl/rounds`` with ``impl/checkpoints``."""
