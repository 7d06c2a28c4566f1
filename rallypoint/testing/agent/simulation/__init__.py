"""Runs the real agent on the simulator, with simulated processes, workers and devices.

* Processes have ids, parents, marks, pipes and signals. It takes time to start one, and to end one, even by SIGKILL.
  An agent may get SIGTERM twice. Its guard runs the real code, in a process of its own.
* Workers form groups as gloo does, and fail or hang when a peer is lost. They have handlers, clean-ups, saves, and
  children that outlive them.
"""
