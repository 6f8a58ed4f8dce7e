"""Change the nodes, replicas and groups of a cluster under load. Run it with ``python -m loadtests.elastic``."""
