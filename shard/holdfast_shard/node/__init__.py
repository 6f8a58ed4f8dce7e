"""The node process, which runs the replicas of many groups with one event loop, one journal and one listener."""
