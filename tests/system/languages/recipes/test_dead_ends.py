"""Jobs and elections behind a proxy without a route, or with a certificate that the client does not trust."""

from __future__ import annotations

from functools import partial

import pytest

from tests.support.optional import needs

from ..test_proxy_errors import BAD_REQUEST, MAINTENANCE, NOT_FOUND, FailingProxy
from .programs import NEEDS
from .test_recipes import TTL_MS, YEAR_MS

pytestmark = pytest.mark.long

JOB = (YEAR_MS, "", "UTC", "true", TTL_MS, TTL_MS)
CALLS = {"once": JOB, "lead": ("", TTL_MS), "leader": (), "observe": ()}


@pytest.fixture(params=[pytest.param(language, marks=needs(*NEEDS[language])) for language in ("go", "java")])
def start(request, start_in):
    return partial(start_in, request.param)


@needs("nginx")
@pytest.mark.parametrize("call", CALLS)
def test_first_call_fails_at_once_if_the_certificate_is_bad(start, gateway, name, call):
    line = start(call, name, *CALLS[call], url=gateway.url("foreign")).said(12)
    assert line.startswith("error "), line
    assert "HOLDFAST_CA" in line


def test_job_runs_although_a_proxy_refuses_its_steps_for_a_moment(start, cluster, name):
    with FailingProxy(cluster.http_url) as proxy:
        # After the first response the window may be used up, so the second one must not end the call.
        proxy.errors = {"/v1/once": [MAINTENANCE, NOT_FOUND], "/v1/hold/resume": [NOT_FOUND], "/v1/done": [BAD_REQUEST]}
        program = start("once", name, *JOB, url=proxy.url)
        assert program.said().startswith("running ")
        program.send("")
        assert program.said() == "ran"
        assert not any(proxy.errors.values()), f"some errors were never requested: {proxy.errors}"
