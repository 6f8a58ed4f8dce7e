"""How Locust's HTTP users count the responses of a fake service that rejects requests and violates guarantees."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import msgspec
import pytest

from holdfast.locust import Outcome
from loadtests.locust.figures import Figures
from loadtests.locust.run import LOCUSTFILE, ROOT
from loadtests.locust.verdict import verbs_of

TOKEN = 7


class Service(BaseHTTPRequestHandler):
    """A fake service whose acquires rotate between a 429, a grant with a constant token, and a malformed response."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    acquires = 0

    def do_POST(self) -> None:
        asked = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if self.path != "/v1/acquire":
            self._answer(200, {"ok": True})
            return
        Service.acquires += 1
        if Service.acquires % 3 == 1:
            self._answer(429, {"code": "throttled", "detail": "slowly", "retry_after_ms": 1})
        elif Service.acquires % 3 == 2:
            self._answer(200, {})
        else:
            self._answer(200, {"name": asked["name"], "token": TOKEN, "lock_id": "x", "expires_in_ms": 30_000})

    def _answer(self, status: int, body: dict[str, object]) -> None:
        encoded = json.dumps(body).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(encoded)))
        self.end_headers()
        self.wfile.write(encoded)

    def log_request(self, code: object = "", size: object = "") -> None:
        """Suppress the access log."""


@contextmanager
def serving() -> Iterator[str]:
    with ThreadingHTTPServer(("127.0.0.1", 0), Service) as server:
        thread = threading.Thread(target=server.serve_forever, daemon=True)
        thread.start()
        yield f"http://127.0.0.1:{server.server_address[1]}"
        server.shutdown()
        thread.join()


@pytest.mark.long
def test_violations_and_malformed_responses_count_as_failures_but_rejections_do_not(tmp_path: Path) -> None:
    out = tmp_path / "figures.json"
    words = ["-f", str(LOCUSTFILE), "--headless", "-u", "1", "-t", "4s", "--rate", "100", "--figures", str(out)]
    with serving() as host:
        ran = subprocess.run(
            [sys.executable, "-m", "locust", *words, "--api-key", "hf_x", "HttpHotLocks"],
            cwd=ROOT,
            env={**os.environ, "LOCUST_HOST": host},
            capture_output=True,
            text=True,
            timeout=30,
            check=False,
        )
    assert ran.returncode == 1, ran.stderr
    verbs = verbs_of(msgspec.json.decode(out.read_bytes(), type=Figures).rows)
    acquires, promises = verbs["acquire"], verbs["promise"]
    assert acquires.of(Outcome.TOO_MUCH)
    assert acquires.done
    assert acquires.of(Outcome.FAILED), "a malformed response must count as a failure"
    assert promises.of(Outcome.FAILED) == promises.asked
    # The second message appears if the preceding release was rejected.
    broken = (
        rf"the token did not increase: 'load/hot/\d+' has {TOKEN} after {TOKEN}",
        rf"granted twice: 'load/hot/\d+' with token {TOKEN}",
    )
    assert any(re.search(fault, ran.stdout + ran.stderr) for fault in broken)
    assert "acquire (refused 429)" in ran.stdout + ran.stderr
