"""The decisions of the agent, which runs a job on top of the rendezvous."""
