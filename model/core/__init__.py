"""What the rendezvous protocols share with each other and with the job. Nothing here depends on the agent."""
