"""The guard that keeps tenants from using up a node's memory (``docs/internals/quotas.md``, Memory).

``budget`` decides which tenants to pause, and ``guard`` tells the leaders.
"""
