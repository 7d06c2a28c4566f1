"""What all backends share. Nothing here imports a protocol, a transport or the agent."""
