"""Add and drain shard groups while many locks are held. Run it with ``python -m loadtests.growth``."""
