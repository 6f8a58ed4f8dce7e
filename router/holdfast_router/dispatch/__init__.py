"""Delivery of requests to the leader of their group: queues, concurrency limits and connections to the nodes."""
