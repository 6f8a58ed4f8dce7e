"""Behavior that the clients of all six languages share.

Each language has a small program here, whose arguments are a TTL in seconds and lock names. The program acquires the
locks one after the other, waiting for up to ten minutes, and prints ``held TOKEN`` for each. It holds each lock until
the lock is lost, and then prints ``lost``: it swallows the loss and relies on the end of the block to report it,
except in Java. It releases the last lock at once and prints ``released``.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import socket
import subprocess
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from tests.support.optional import needs
from tests.support.polling import wait_until
from tests.system.released.checkout import LAST_RELEASE, RELEASE_0_11, check_out

from .proxy import HoldProxy
from .scenario import (
    CLIENTS,
    PATIENCE_S,
    Program,
    await_free,
    break_lock,
    build_go,
    php_curl,
    released_cluster_of,
    state,
)

ROOT = Path(__file__).parents[3]
LANGUAGES = [
    pytest.param("go", marks=[needs("go"), pytest.mark.long]),
    pytest.param("java", marks=[needs("javac"), pytest.mark.long]),
    pytest.param("javascript", marks=[needs("node"), pytest.mark.long]),
    pytest.param("php", marks=[needs("php", php_curl), pytest.mark.long]),
    pytest.param("php without a helper", marks=[needs("php", php_curl), pytest.mark.long]),
    pytest.param("ruby", marks=[needs("ruby"), pytest.mark.long]),
    pytest.param("shell", marks=needs("curl")),
]


def build(language, root, folder):
    """Return the command that runs a language's program, with the client of the source tree ``root``."""
    clients, programs = root / "clientsdk" / "languages", root / "tests" / "system" / "languages"
    if language == "go":
        build_go((programs / "program.go").read_text(), folder, clients / "go" / "holdfast.go")
    elif language == "java":
        subprocess.run(
            ["javac", "-d", folder, clients / "java" / "Holdfast.java", programs / "Program.java"], check=True
        )
    return {
        "go": [folder / "program"],
        "java": ["java", "-Djava.util.concurrent.ForkJoinPool.common.parallelism=2", "-cp", folder, "Program"],
        "javascript": ["node", programs / "program.mjs"],
        "php": ["php", programs / "program.php"],
        "php without a helper": ["env", "NO_HELPER=1", "php", programs / "program.php"],
        "ruby": ["ruby", "-w", programs / "program.rb"],
        "shell": ["sh", programs / "program.sh"],
    }[language]


@pytest.fixture(scope="module", params=LANGUAGES)
def command(request, tmp_path_factory):
    return build(request.param, ROOT, tmp_path_factory.mktemp("program"))


@pytest.fixture
def name(request):
    return f'{request.node.name} "\\ é/1'


@pytest.mark.long
@pytest.mark.parametrize(
    "command",
    [
        pytest.param("go", marks=needs("go")),
        pytest.param("php", marks=needs("php", php_curl)),
        pytest.param("ruby", marks=needs("ruby")),
        pytest.param("shell", marks=needs("curl")),
    ],
    indirect=True,
)
def test_client_certificate_is_presented_with_its_chain(command, company):
    ca = company.file("root" if command[0] == "ruby" else "servers")
    if command[0] == "php":
        command = ["php", "-d", f"curl.cainfo={ca}", *command[1:]]
    with Program([*command, "120", "certified"], company, SSL_CERT_FILE=ca, CURL_CA_BUNDLE=ca) as program:
        program.token()
        assert program.said() == "released"


def assert_ends(program, cluster, name):
    """Check that the program reports the loss of ``name``, acquires and releases its last lock, and exits."""
    assert program.said() == "lost"
    program.token()
    assert [program.said(), program.said()] == ["released", "(the end)"]
    assert program.process.wait(PATIENCE_S) == 0
    await_free(cluster, name)
    await_free(cluster, f"{name} last")


@pytest.mark.parametrize("form", [' "{}"\r\n', "\ufeff'{}' "])
def test_variables_with_quotes_whitespace_and_final_slashes_are_understood(command, cluster, form):
    url, key = form.format(f"{cluster.http_url}//"), form.format(cluster.api_key)
    with Program([*command, "120", "typed"], cluster, url, HOLDFAST_API_KEY=key, LC_ALL="C.UTF-8") as program:
        program.token()
        assert program.said() == "released"


@pytest.mark.parametrize(
    ("variable", "form"),
    [("HOLDFAST_HTTP_URL", "{key}"), ("HOLDFAST_HTTP_URL", "holdfast://{host}"), ("HOLDFAST_API_KEY", "{key}\n{key}")],
)
def test_invalid_variable_is_refused_by_name_without_showing_the_key(command, cluster, variable, form):
    value = form.format(key=cluster.api_key, host=cluster.http_url.removeprefix("http://"))
    environment = {**os.environ, **cluster.environment, variable: value}
    done = subprocess.run(
        [*command, "120", "refused"], env=environment, capture_output=True, text=True, timeout=PATIENCE_S, check=False
    )
    assert done.returncode != 0
    assert variable in done.stdout + done.stderr
    assert cluster.api_key[-20:] not in done.stdout + done.stderr


@pytest.mark.long
@pytest.mark.parametrize("setting", ["", "host=,program=billing", "none"])
def test_holder_shows_its_process_unless_the_variable_replaces_or_withholds_it(command, cluster, name, setting):
    with Program([*command, "120", name, f"{name} last"], cluster, HOLDFAST_PROCESS=setting) as program:
        program.token()
        shown = state(cluster, name)["holders"][0]["process"]
    if setting == "none":
        assert shown is None
    elif setting:
        assert shown == {"host": "", "pid": program.process.pid, "program": "billing"}
    else:
        assert (shown["host"], shown["pid"]) == (socket.gethostname(), program.process.pid)
        assert shown["program"].lower().partition(".")[0] in ("program", "sh")


def assert_survives_faults_until_broken(command, cluster, name):
    with (
        HoldProxy(cluster.http_url, lose_first=True) as proxy,
        Program([*command, "120", name, f"{name} last"], cluster, proxy.url) as program,
    ):
        token = program.token()
        proxy.reset()
        wait_until(lambda: proxy.resumed, "the hold to be resumed", PATIENCE_S)
        assert state(cluster, name)["holders"][0]["token"] == token
        break_lock(cluster, name)
        assert_ends(program, cluster, name)


def test_lock_survives_a_lost_response_and_a_disconnect_and_is_released_once_broken(command, cluster, name):
    assert_survives_faults_until_broken(command, cluster, name)


@pytest.mark.long
def test_lock_survives_a_restart_of_the_router(command, cluster, name):
    with (
        HoldProxy(cluster.http_url) as proxy,
        Program([*command, "120", name, f"{name} last"], cluster, proxy.url) as program,
    ):
        token = program.token()
        proxy.await_stream()
        cluster.router.signal(signal.SIGTERM)
        cluster.router.wait(time.monotonic() + PATIENCE_S)
        cluster.restart_router()
        wait_until(lambda: proxy.resumed, "the hold to be resumed", PATIENCE_S)
        assert state(cluster, name)["holders"][0]["token"] == token
        break_lock(cluster, name)
        assert_ends(program, cluster, name)


@pytest.mark.long
def test_client_replaces_silent_connection_and_reports_loss_when_partitioned(command, cluster, name):
    with (
        HoldProxy(cluster.http_url) as proxy,
        Program([*command, "5", name, f"{name} last"], cluster, proxy.url) as program,
    ):
        token = program.token()
        proxy.await_stream()
        proxy.silence(requests=False)
        wait_until(lambda: proxy.resumed, "the hold to be resumed", PATIENCE_S)
        assert state(cluster, name)["holders"][0]["token"] == token
        proxy.drop_everything()
        assert program.said() == "lost"


@pytest.mark.long
def test_attempts_to_resume_do_not_become_too_short_for_a_distant_router(command, cluster, name):
    with (
        HoldProxy(cluster.http_url) as proxy,
        Program([*command, "10", name, f"{name} last"], cluster, proxy.url) as program,
    ):
        program.token()
        proxy.drop_everything()
        assert program.said() == "lost"
        assert proxy.dropped_resumes <= 3


@pytest.fixture(scope="module")
def too_old_cluster(tmp_path_factory):
    with released_cluster_of(RELEASE_0_11, tmp_path_factory.mktemp("released")) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def released_tree(tmp_path_factory):
    return check_out(LAST_RELEASE, tmp_path_factory.mktemp("tree"))


@pytest.mark.long
def test_too_old_router_refuses_a_long_wait_with_an_error_that_names_the_upgrade(command, too_old_cluster):
    variables = os.environ | too_old_cluster.environment
    done = subprocess.run(
        [*command, "120", "x"], env=variables, capture_output=True, text=True, timeout=PATIENCE_S, check=False
    )
    assert (done.returncode != 0, "held" in done.stdout) == (True, False)
    assert "too old for this client: upgrade the servers" in done.stdout + done.stderr


@pytest.mark.long
@pytest.mark.parametrize("language", LANGUAGES)
def test_released_client_works_with_the_current_servers(language, released_tree, cluster, name, tmp_path):
    assert_survives_faults_until_broken(build(language, released_tree, tmp_path), cluster, name)


class Scripted(BaseHTTPRequestHandler):
    """Refuses requests for a lock as the server's ``refusals`` say, and then grants it."""

    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if self.path == "/v1/get" and self.server.refusals:
            self._answer(*self.server.refusals.pop(0))
            return
        if self.path != "/v1/hold":
            self._answer(200, '{"ok": true}')
            return
        self.server.requests.append((time.monotonic(), self.headers["Idempotency-Key"], body))
        if self.server.refusals:
            self._answer(*self.server.refusals.pop(0))
            return
        grant = {"name": "x", "token": 7, "lock_id": "hf1_x", "secret": "hfh1_x", "expires_in_ms": 100_000}
        self._answer(200, f"event: granted\ndata: {json.dumps(grant)}\n\n")
        self.rfile.read(1)  # until the client hangs up

    def _answer(self, status, text):
        if status >= 400 and text.startswith("{"):
            problem = json.loads(text)
            text = json.dumps({"type": f"urn:holdfast:error:{problem['code']}", **problem})
        self.send_response(status)
        self.end_headers()
        self.wfile.write(text.encode())

    def log_message(self, *_):
        pass


def test_client_honors_retry_after_and_requests_the_rest_of_its_wait(command, cluster):
    with ThreadingHTTPServer(("127.0.0.1", 0), Scripted) as server:
        server.requests = []
        server.refusals = [
            (503, json.dumps({"code": "unavailable", "status": 503, "detail": "busy", "retry_after_ms": 400})),
            (502, "<html>Bad Gateway</html>"),
            (409, json.dumps({"code": "not-held", "status": 409, "detail": "that grant has ended"})),
        ]
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            with Program([*command, "120", "x"], cluster, f"http://127.0.0.1:{server.server_port}") as program:
                assert [program.said(), program.said()] == ["held 7", "released"]
        finally:
            server.shutdown()
    times, keys, bodies = zip(*server.requests, strict=True)
    assert times[1] - times[0] >= 0.39
    assert keys[0] == keys[1] == keys[2] != keys[3]
    assert 600_000 >= bodies[0]["wait_ms"] > bodies[3]["wait_ms"] > 600_000 - 1000 * PATIENCE_S


def copy_with_short_limits(folder):
    """Copy the clients and their programs, with 3 s for the longest request and 1 s for a wait without heartbeats."""
    for part in ("clientsdk/languages", "tests/system/languages"):
        shutil.copytree(ROOT / part, folder / part)
    for path in (folder / "clientsdk/languages").glob("*/[hH]oldfast.*"):
        text = re.sub(r"\b245\b", "1", re.sub(r"\b245_?000\b", "1000", path.read_text()))
        text = re.sub(r"\b86_400\b", "3", re.sub(r"\b86_?400_?000\b", "3000", text))
        path.write_text(text.replace("24 * time.Hour ", "3 * time.Second "))
    return folder


class SilentOnce(Scripted):
    """Sends nothing in response to the first request, like a proxy that buffers."""

    def _answer(self, status, text):
        if len(self.server.requests) == 1:
            self.rfile.read(1)  # until the client hangs up
        else:
            super()._answer(status, text)


@pytest.mark.parametrize("language", LANGUAGES)
def test_waiter_starts_again_without_heartbeats_and_after_the_longest_request(language, cluster, tmp_path):
    command = build(language, copy_with_short_limits(tmp_path / "tree"), tmp_path)
    with ThreadingHTTPServer(("127.0.0.1", 0), SilentOnce) as server:
        server.requests = []
        server.refusals = 2 * [(409, json.dumps({"code": "lock-timeout", "status": 409, "detail": "others have it"}))]
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            with Program([*command, "120", "x"], cluster, f"http://127.0.0.1:{server.server_port}") as program:
                assert [program.said(), program.said()] == ["held 7", "released"]
        finally:
            server.shutdown()
    times, keys, bodies = zip(*server.requests, strict=True)
    assert times[1] - times[0] < 3 + 4, "the client has not waited for the result, which is due 5 s after the wait"
    assert keys[0] == keys[1] != keys[2]
    assert {body["wait_ms"] for body in bodies} == {3000}


def test_grant_that_is_used_up_on_arrival_is_requested_again_before_the_work_starts(command, cluster):
    grant = {"name": "x", "token": 6, "lock_id": "hf1_x", "secret": "hfh1_x", "expires_in_ms": 1}
    with ThreadingHTTPServer(("127.0.0.1", 0), Scripted) as server:
        server.requests, server.refusals = [], [(200, f"event: granted\ndata: {json.dumps(grant)}\n\n")]
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            with Program([*command, "120", "x"], cluster, f"http://127.0.0.1:{server.server_port}") as program:
                assert [program.said(), program.said()] == ["held 7", "released"]
        finally:
            server.shutdown()
    assert server.requests[0][1] == server.requests[1][1]


@pytest.mark.parametrize(
    "response",
    [
        (400, json.dumps({"code": "invalid-argument", "detail": "Object contains unknown field `resumable`"})),
        (200, 'event: granted\ndata: {"name":"x","token":7,"lock_id":"hf1_x","expires_in_ms":100000}\n\n'),
    ],
    ids=["rejects resumable", "grants without a secret"],
)
def test_router_that_is_too_old_gives_an_error_that_names_the_upgrade(command, cluster, response):
    with ThreadingHTTPServer(("127.0.0.1", 0), Scripted) as server:
        server.requests, server.refusals = [], [response]
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        variables = os.environ | cluster.environment | {"HOLDFAST_HTTP_URL": f"http://127.0.0.1:{server.server_port}"}
        try:
            done = subprocess.run(
                [*command, "120", "x"], env=variables, capture_output=True, text=True, timeout=PATIENCE_S, check=False
            )
        finally:
            server.shutdown()
    assert (done.returncode != 0, "held 7" in done.stdout, len(server.requests)) == (True, False, 1)
    assert "too old for this client: upgrade the servers" in done.stdout + done.stderr


class Buffered(Scripted):
    """Confirms heartbeats, but delivers none during a wait that outlasts a client's limit on silence."""

    def end_headers(self):
        self.send_header("Holdfast-Heartbeat", "500")
        super().end_headers()
        if self.path == "/v1/hold":
            time.sleep(23)


@pytest.mark.long
def test_waiter_that_has_received_no_heartbeat_keeps_its_request(command, cluster):
    with ThreadingHTTPServer(("127.0.0.1", 0), Buffered) as server:
        server.requests, server.refusals = [], []
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            with Program([*command, "120", "x"], cluster, f"http://127.0.0.1:{server.server_port}") as program:
                assert program.said(2 * PATIENCE_S) == "held 7"
        finally:
            server.shutdown()
    assert len(server.requests) == 1


class SlowRenewals(Scripted):
    """Renews a hold with a TTL of 4 s only on its first stream, and only once the client has begun to resume it."""

    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        if self.path == "/v1/hold" and not self.server.granted_at:
            self.server.granted_at = time.monotonic()
            grant = {"name": "x", "token": 7, "lock_id": "hf1_x", "secret": "hfh1_x", "expires_in_ms": 3960}
            self._answer(200, f"event: granted\ndata: {json.dumps(grant)}\n\n")
            self.server.is_resuming.wait(PATIENCE_S)
            self.wfile.write(b'event: kept\ndata: {"expires_in_ms": 8000}\n\n')
        elif self.path == "/v1/hold/resume":
            self.server.is_resuming.set()
            self.server.resumed_at = time.monotonic()
        elif self.path == "/v1/get":  # The JavaScript client's thread checks that it reaches the router.
            self._answer(200, "{}")
        self.rfile.read(1)  # until the client hangs up


@pytest.mark.long
@pytest.mark.parametrize(
    "command",
    [
        pytest.param("go", marks=needs("go")),
        pytest.param("java", marks=needs("javac")),
        pytest.param("javascript", marks=needs("node")),
        pytest.param("ruby", marks=needs("ruby")),
    ],
    indirect=True,
)
def test_late_renewal_counts_while_the_client_tries_to_resume(command, cluster):
    with ThreadingHTTPServer(("127.0.0.1", 0), SlowRenewals) as server:
        server.granted_at, server.resumed_at, server.is_resuming = 0.0, 0.0, threading.Event()
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            with Program([*command, "4", "x", "y"], cluster, f"http://127.0.0.1:{server.server_port}") as program:
                assert program.token() == 7
                wait_until(lambda: server.resumed_at > server.granted_at + 4, "the hold to outlast its TTL", PATIENCE_S)
        finally:
            server.shutdown()


JAVASCRIPT_READ = f"""
import {{ Holdfast }} from '{CLIENTS}/javascript/holdfast.mjs'
console.log(JSON.stringify(await new Holdfast().get('x')))
"""
PHP_READ = f"""
require '{CLIENTS}/php/Holdfast.php';
echo json_encode((new Holdfast\\Client())->call('/v1/get', ['name' => 'x']));
"""


@pytest.mark.long
@pytest.mark.parametrize(
    "reader",
    [
        pytest.param(["node", "--input-type=module", "-e", JAVASCRIPT_READ], marks=needs("node"), id="javascript"),
        pytest.param(["php", "-r", PHP_READ], marks=needs("php", php_curl), id="php"),
    ],
)
def test_read_is_retried_after_errors_of_a_proxy(reader, cluster):
    with ThreadingHTTPServer(("127.0.0.1", 0), Scripted) as server:
        server.refusals = [(status, "<html>Try again</html>") for status in (502, 503, 504)]
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            with Program(reader, cluster, f"http://127.0.0.1:{server.server_port}") as program:
                assert program.said() == '{"ok":true}'
        finally:
            server.shutdown()
    assert not server.refusals
