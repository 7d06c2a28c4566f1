"""The parts of the job runner that both the commands and the harness use."""
