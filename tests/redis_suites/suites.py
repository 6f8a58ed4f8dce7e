"""The suites, how their lock tests are selected, and the results that are expected of them."""

from __future__ import annotations

from dataclasses import dataclass

from tests.redis_suites.sources import Source


@dataclass(frozen=True)
class Suite:
    """The lock tests of one library.

    Attributes:
        arguments: The arguments of pytest, as a shell would split them. ``{url}`` stands for the server's URL.
        tests: The number of tests that pass on Redis.
        skipped: The number of tests that skip themselves.
        unsupported: The tests that must fail on Holdfast.
    """

    source: Source
    arguments: str
    tests: int
    skipped: int = 0
    unsupported: frozenset[str] = frozenset()


OUR_FIXTURES = "-c /dev/null --rootdir . --noconftest -p server_fixtures -o asyncio_mode=auto"
VARIANT = "decode_responses=False-decode_responses=False"

SUITES = {
    "redis-py": Suite(
        Source("redis", "8.1.0"),
        "tests/test_lock.py tests/test_asyncio/test_lock.py --redis-url {url} --redis-mod-url {url}",
        tests=92,
    ),
    # The test that is left out compares the repr of a client, which redis-py has changed. It fails on Redis too.
    "pottery": Suite(
        Source("pottery", "3.0.1"),
        f"tests/test_redlock.py tests/test_aioredlock.py -k 'not test_releaseunlockedlock_repr' {OUR_FIXTURES}",
        tests=68,
    ),
    "tooz": Suite(
        Source("tooz", "9.2.0"),
        f"tooz/tests/test_coordination.py -k lock {OUR_FIXTURES}",
        tests=22,
        skipped=5,  # Its Redis driver has no shared locks.
    ),
    # The source package on PyPI has no tests.
    "sherlock": Suite(
        Source("python-sherlock", "0.4.1", debian="trixie"),
        f"tests/integration/test_lock.py::TestRedisLock {OUR_FIXTURES}",
        tests=14,
    ),
    # Most tests have four variants that differ in how the client decodes replies, or three with other threading
    # libraries. One variant of each runs.
    "python-redis-lock": Suite(
        Source("python-redis-lock", "4.0.1"),
        f"tests/test_redis_lock.py -k 'not (True or gevent or eventlet)' {OUR_FIXTURES}",
        tests=48,
        unsupported=frozenset(
            # They call reset_all, whose script uses many keys, or inspect the list through which waiters are woken.
            {
                f"test_reset_all[{VARIANT}]",
                f"test_reset_all_signalizes[{VARIANT}]",
                f"test_release_from_nonblocking_leaving_garbage[{VARIANT}]",
                *(
                    f"test_signal_expiration[{VARIANT}-{method}-{expiry_ms}]"
                    for method in ("release", "reset_all")
                    for expiry_ms in (1000, 1500)
                ),
            }
        ),
    ),
}
