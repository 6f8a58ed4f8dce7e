"""In Go, Java and JavaScript, a call that has used up a window runs the job, or gets an error that is not definite."""

from __future__ import annotations

import json
import socket
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import httpx
import pytest

from tests.support.optional import needs
from tests.support.polling import wait_until
from tests.support.ports import free_ports

from ..proxy import HoldProxy
from ..scenario import PATIENCE_S, another_router, state
from ..test_proxy_errors import FULL_NGINX, FailingProxy, response
from .programs import NEEDS
from .test_recipes import TTL_MS, YEAR_MS, lose_response, number_after, outcome_of, reply

LANGUAGES = ("go", "java", "javascript")
pytestmark = [pytest.mark.long, needs(*(program for language in LANGUAGES for program in NEEDS[language]))]


def problem(status, code, *, definite=True, **fields):
    """Return a router's response, for a refusal that must hit one particular step."""
    fields |= {"type": f"urn:holdfast:error:{code}", "status": status, "code": code, "definite": definite}
    return response(status, "application/problem+json", json.dumps({"detail": f"the cause is {code}", **fields}))


# The delay exceeds the clients' patience, so they give up at once.
THROTTLED = problem(429, "throttled", retry_after_ms=600_000)
OVER_QUOTA = problem(429, "quota-exceeded", retry_after_ms=600_000)
UNAVAILABLE = problem(503, "unavailable", retry_after_ms=600_000)
BUSY = problem(503, "overloaded")
"""A refusal that costs one attempt. JavaScript resumes a grant before the job starts only after a repeated request."""


class RefusingProxy(FailingProxy):
    """Keeps a refused request from the router, even if it has arrived in one piece."""

    def should_cut(self, connection, data, *, is_request):
        should_cut = super().should_cut(connection, data, is_request=is_request)
        if connection.server and not connection.passes_requests:
            with suppress(OSError):
                connection.server.shutdown(socket.SHUT_WR)
        return should_cut


@pytest.fixture
def in_each_language(start_in, command_of, name):
    """Return a function that runs ``scenario(once, job)`` for all languages at the same time."""

    def run_one(scenario, language):
        def once(url="", *, every_ms=YEAR_MS, schedule="", retry=False, wait_ms=0):
            arguments = (every_ms, schedule, "UTC", str(retry).lower(), TTL_MS, wait_ms)
            return start_in(language, "once", f"{name}/{language}", *arguments, url=url)

        try:
            scenario(once, f"{name}/{language}")
        except AssertionError as error:
            error.add_note(f"in {language}")
            raise

    def run(scenario):
        with ThreadPoolExecutor() as threads:
            list(threads.map(command_of, LANGUAGES))
            list(threads.map(run_one, [scenario] * len(LANGUAGES), LANGUAGES))

    return run


def assert_unknown(program, *parts):
    assert program.said() == "error outcome-unknown"
    message = program.said()
    assert all(part in message for part in parts), message


@pytest.mark.parametrize("refusal", [THROTTLED, OVER_QUOTA, UNAVAILABLE], ids=["rate", "quota", "outage"])
def test_refusal_after_the_grant_is_not_definite(in_each_language, cluster, refusal):
    def scenario(once, job):
        with RefusingProxy(cluster.http_url) as proxy:
            proxy.errors = {"/v1/once": [BUSY], "/v1/hold/resume": [refusal]}
            assert_unknown(once(proxy.url), "this call has used up its window: the cause is")

    in_each_language(scenario)


def test_job_keeps_trying_after_its_grant_for_the_rest_of_its_wait(in_each_language, cluster):
    def scenario(once, job):
        with RefusingProxy(cluster.http_url) as proxy:
            # Without the wait, a client would give up at once, because this delay exceeds its patience.
            proxy.errors = {"/v1/once": [BUSY], "/v1/hold/resume": [problem(429, "throttled", retry_after_ms=30_000)]}
            program = once(proxy.url, wait_ms=120_000)
            wait_until(lambda: not proxy.errors["/v1/hold/resume"], "the resume", PATIENCE_S)
            time.sleep(1)
            assert not program.has_said_more(), program.said()

    in_each_language(scenario)


@pytest.mark.parametrize(
    ("responses", "cause"),
    [
        ([FULL_NGINX, THROTTLED], "throttled"),
        ([FULL_NGINX, problem(401, "unauthenticated")], "unauthenticated"),
        ([problem(429, "throttled", definite=False), problem(409, "not-due", running=False)], "throttled"),
        ([problem(504, "outcome-unknown", definite=False), problem(409, "not-due", running=True)], "outcome-unknown"),
    ],
    ids=["rate", "key", "skip", "running"],
)
def test_refusal_does_not_hide_an_attempt_with_an_unknown_outcome(in_each_language, cluster, responses, cause):
    def scenario(once, job):
        with RefusingProxy(cluster.http_url) as proxy:
            proxy.errors["/v1/once"] = [*responses]
            assert_unknown(once(proxy.url), "may have used up its window", f"the cause is {cause}")

    in_each_language(scenario)


def test_refusal_without_an_earlier_effect_stays_definite(in_each_language, cluster):
    def scenario(once, job):
        with RefusingProxy(cluster.http_url) as proxy:
            proxy.errors["/v1/once"] = [BUSY, response(429, "text/html", "Slow down"), THROTTLED]
            assert once(proxy.url).said() == "error throttled"

    in_each_language(scenario)


def test_job_is_skipped_although_its_first_router_is_down(in_each_language, cluster):
    def scenario(once, job):
        assert outcome_of(once(urls)) == "ran"
        assert once(urls).said() == "skipped false"

    urls = f"http://127.0.0.1:{free_ports(1)[0]},{cluster.http_url}"
    in_each_language(scenario)


@pytest.mark.parametrize(
    "windows", [{"every_ms": 1000}, {"every_ms": 0, "schedule": "* * * * * *"}], ids=["every", "cron"]
)
def test_call_that_is_repeated_after_its_window_does_not_take_the_next(in_each_language, cluster, windows):
    def scenario(once, job):
        with RefusingProxy(cluster.http_url) as proxy:
            proxy.errors["/v1/once"] = [problem(503, "unavailable", retry_after_ms=2500)]
            program = once(proxy.url, **windows, wait_ms=60_000)
            wait_until(lambda: not proxy.errors["/v1/once"], "the first request", PATIENCE_S)
            called_ms = time.time() * 1000
            assert int(program.said().split()[2]) <= called_ms + 500

    in_each_language(scenario)


@pytest.mark.parametrize(
    ("elapsed", "code"),
    [("12000", "conflict"), (11 * "9", "conflict"), (12 * "9", "invalid-argument"), ("-1", "invalid-argument")],
)
def test_request_long_after_the_window_of_its_call_uses_up_no_window(cluster, name, elapsed, code):
    headers = {"Authorization": f"Bearer {cluster.api_key}", "Accept": f"text/event-stream; elapsed={elapsed}"}
    answer = httpx.post(f"{cluster.http_url}/v1/once", json={"name": name, "every_ms": 1000}, headers=headers)
    assert answer.json()["code"] == code
    assert state(cluster, name)["marks"] == []


@pytest.mark.parametrize("retry", [False, True])
def test_repeat_at_another_router_does_not_take_the_next_window_for_the_same_run(cluster, name, retry):
    def post(url, path, elapsed_ms=0, key=None, **body):
        headers = {
            "Authorization": f"Bearer {cluster.api_key}",
            "Accept": f"application/json, text/event-stream; elapsed={elapsed_ms}",
            "Idempotency-Key": key or uuid.uuid4().hex,
        }
        return httpx.post(f"{url}/v1/{path}", json=body, headers=headers).json()

    job, key = {"name": name, "every_ms": 3000, "retry": retry}, uuid.uuid4().hex
    with another_router(cluster) as (_, second):
        wait_until(lambda: 1 < time.time() % 3 < 1.5, "the middle of a window", PATIENCE_S)
        called_s, first = time.time(), post(cluster.http_url, "once", key=key, **job)
        wait_until(lambda: time.time() * 1000 > first["window_ms"] + 3000, "the next window", PATIENCE_S)
        repeat = post(second, "once", int((time.time() - called_s) * 1000), key, **job)
    assert repeat.get("window_ms", first["window_ms"]) == first["window_ms"]
    post(cluster.http_url, "done", receipt=first["receipt"])
    assert post(cluster.http_url, "once", **job)["window_ms"] > first["window_ms"]


class Balancer(HoldProxy):
    """Loses the first response of one router, and sends all later connections to another."""

    def __init__(self, first_url, second_url):
        self._second = second_url.removeprefix("http://")
        super().__init__(first_url)
        self.cuts = lose_response(self, "/v1/once")

    def _serve(self, connection, server):
        super()._serve(connection, self._second if self.cuts else server)


def test_call_whose_grant_is_lost_behind_a_load_balancer_does_not_report_a_skip(in_each_language, cluster):
    def scenario(once, job):
        with Balancer(cluster.http_url, second) as balancer:
            program = once(balancer.url)
            line = program.said()
            # A slow router sends a heartbeat first, so the balancer may cut the request before it has used the window.
            assert line.split()[0] in ("running", "lost") or line == "error outcome-unknown"
            assert state(cluster, job)["marks"]

    with another_router(cluster) as (_, second):
        in_each_language(scenario)


def test_unreachable_service_after_a_successful_job_is_no_error(in_each_language, cluster):
    def scenario(once, job):
        with RefusingProxy(cluster.http_url) as proxy:
            program = once(proxy.url)
            number_after("running", program)
            if job.endswith("go"):  # It would keep trying for 15 s.
                proxy.errors["/v1/done"] = [UNAVAILABLE]
            else:
                proxy.drop_everything()
            assert reply(program, "succeed") == "ran"

    in_each_language(scenario)


def test_success_that_cannot_be_recorded_has_an_unknown_outcome(in_each_language, cluster):
    def scenario(once, job):
        with RefusingProxy(cluster.http_url) as proxy:
            proxy.errors["/v1/done"] = [THROTTLED]
            program = once(proxy.url, retry=True)
            number_after("running", program)
            program.send("succeed")
            assert_unknown(program, "may run again", "the cause is throttled")

    in_each_language(scenario)
