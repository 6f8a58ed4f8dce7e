"""The interface for SDKs: their connections, their requests to the groups, and the events that they receive."""
