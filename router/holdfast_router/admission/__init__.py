"""What a tenant may ask of this router now: rates and operations in flight. See ``docs/internals/quotas.md``, Rates."""


class RedisUrlUnusable(Exception):
    """``HOLDFAST_REDIS_URL`` is none."""
