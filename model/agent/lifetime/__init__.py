"""The workers' lifetime with clocks and delays, which the job's model leaves out. Its twin is ``Lifetime.tla``."""
