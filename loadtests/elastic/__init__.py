"""Change the nodes and replicas of a cluster under load. Run it with ``python -m loadtests.elastic``."""
