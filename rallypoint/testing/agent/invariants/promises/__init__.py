"""The invariants that state what users may rely on."""
