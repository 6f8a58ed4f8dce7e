"""The controller, which places replicas, leaders and slots, and each node's part in its steps."""
