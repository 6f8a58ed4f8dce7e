"""Admission control: limits on each tenant's rate and operations in flight. See Rates in
``docs/internals/quotas.md``."""


class RedisUrlUnusable(Exception):
    """Raised when ``HOLDFAST_REDIS_URL`` is not a valid Redis URL."""
