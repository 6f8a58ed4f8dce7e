"""``holdfast agent``: one lock client for all processes of a machine (``docs/internals/agent-protocol.md``)."""
