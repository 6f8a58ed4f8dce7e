"""Checkpoints in the Go, Java and JavaScript clients."""

from __future__ import annotations

import json
import re
import time

import httpx
import pytest

import holdfast.sync
from tests.support.optional import needs
from tests.system.released.checkout import LAST_RELEASE

from ..proxy import HoldProxy
from ..scenario import break_lock, released_cluster_of, state
from .programs import NEEDS
from .test_job_faults import BUSY, LANGUAGES, UNAVAILABLE, RefusingProxy, problem
from .test_recipes import lose_response, number_after, reply

pytestmark = pytest.mark.long

PATH = "/v1/checkpoint"


@pytest.fixture(params=[pytest.param(language, marks=needs(*NEEDS[language])) for language in LANGUAGES])
def language(request):
    return request.param


@pytest.fixture
def lead(start_in, language, name):
    def lead(url=""):
        leader = start_in(language, "checkpoint", name, url=url)
        number_after("leading", leader)
        return leader

    return lead


class SaveProxy(RefusingProxy):
    """Records the sequence number and the data of each attempt to save, and can delay the next one."""

    def __init__(self, url):
        self.saves, self.delay_s = [], 0
        super().__init__(url)

    def should_cut(self, connection, data, *, is_request):
        if is_request and b'"sequence"' in data:
            body = json.loads(re.search(rb"{.*}$", data)[0])
            self.saves.append((body["sequence"], body["data"]))
            delay_s, self.delay_s = self.delay_s, 0
            time.sleep(delay_s)
        return super().should_cut(connection, data, is_request=is_request)


def save(leader, text):
    return reply(leader, f"save x{text.encode().hex()}")


def load(leader):
    line = reply(leader, "load")
    return bytes.fromhex(line[1:]) if line.startswith("x") else line


def test_checkpoint_is_exact_and_survives_bad_input(lead, language, cluster, name):
    with holdfast.sync.connect(cluster.url, cluster.api_key) as client, client.lock(name) as lock:
        lock.save_checkpoint(b"\xff\x00")
    leader = lead()
    assert load(leader) == (b"\xff\x00" if language == "go" else "error not-text")
    for text in ("", "null", "\0" * 1024, '\ufeff"}, \\u0041\n\u2028é😀'):
        assert (save(leader, text), load(leader)) == ("ok", text.encode())
    assert "a checkpoint must be" in reply(leader, "invalid")
    assert save(leader, "é" * 513) == "error invalid-argument"
    assert reply(leader, "release") == "ok"
    assert re.search("not-held|has been released", save(leader, "late"))
    assert state(cluster, name)["checkpoint"]["data"] == text


def test_saves_keep_their_numbers_and_their_order(lead, cluster, name):
    with SaveProxy(cluster.http_url) as proxy:
        leader = lead(proxy.url)
        proxy.errors[PATH] = [UNAVAILABLE, problem(429, "quota-exceeded"), problem(409, "level-too-low")]
        results = [save(leader, "refused") for _ in range(3)]
        assert results == ["error outcome-unknown", "error quota-exceeded", "error version-mismatch"]

        proxy.errors[PATH] = [BUSY]
        assert save(leader, "retried") == "ok"
        assert {sequence for sequence, data in proxy.saves if data == "retried"} == {1}

        other = {"name": name, "token": state(cluster, name)["holders"][0]["token"], "sequence": 100, "data": "other"}
        headers = {"Authorization": f"Bearer {cluster.api_key}"}
        httpx.post(cluster.http_url + PATH, json=other, headers=headers).raise_for_status()
        proxy.saves, proxy.delay_s = [], 0.5
        assert reply(leader, "race") == "ok"
        assert proxy.saves == [(2, "1"), *((100 + number, str(number)) for number in range(1, 6))]
        assert load(leader) == b"5"

        proxy.errors[PATH] = [problem(409, "lock-lost", reason="stolen")]
        assert (save(leader, "deposed"), load(leader)) == ("lost", "lost")


def test_save_succeeds_although_its_response_is_lost_and_fails_after_a_break(lead, cluster, name):
    with HoldProxy(cluster.http_url) as proxy:
        leader = lead(proxy.url)
        cuts = lose_response(proxy, PATH)
        assert save(leader, "kept") == "ok"
        assert cuts
        break_lock(cluster, name)
        assert save(leader, "late") == "lost"
    assert state(cluster, name)["checkpoint"]["data"] == "kept"


@pytest.fixture(scope="module")
def old_cluster(tmp_path_factory):
    with released_cluster_of(LAST_RELEASE, tmp_path_factory.mktemp("released")) as cluster:
        yield cluster


def test_router_without_checkpoints_is_too_old(start_in, language, old_cluster, name):
    leader = start_in(language, "checkpoint", name, on=old_cluster)
    number_after("leading", leader)
    assert (load(leader), save(leader, "a")) == ("error version-mismatch",) * 2
