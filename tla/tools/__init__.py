"""The Python that runs TLC on the specifications and compares them with the model."""
