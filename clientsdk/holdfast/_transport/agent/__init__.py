"""The transports from a process to its machine's agent."""
