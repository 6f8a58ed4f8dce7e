"""A pytest plugin with the fixtures through which suites get an empty server.

pottery's source package lacks its ``conftest.py``, and that of python-redis-lock starts a Redis for each test.
"""

import os

import pytest
from redis import Redis
from redis.asyncio import Redis as AsyncRedis

POTTERY_URL = "redis://localhost:6379/7"
"""The address that pottery's tests expect in error messages. ``sitecustomize`` redirects it."""


@pytest.fixture
def redis_server():
    with Redis.from_url(os.environ["SERVER_URL"]) as client:
        client.flushall()


@pytest.fixture
def redis_socket(tmp_path):
    return str(tmp_path / "redirected.sock")


@pytest.fixture
def redis(redis_server):
    with Redis.from_url(POTTERY_URL) as client:
        yield client


@pytest.fixture
async def aioredis(redis_server):
    async with AsyncRedis.from_url(POTTERY_URL) as client:
        yield client
