"""A cluster as in production, with TLS, two pools and two routers, and a browser. Tests can set their clocks ahead."""

from __future__ import annotations

import base64
import hashlib
import ssl
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from subprocess import Popen

import httpx
import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from holdfast.cluster import LocalCluster, Shape
from tests.chaos.cluster import libfaketime
from tests.support.history import WITH_HISTORY
from tests.support.optional import needs
from tests.support.polling import wait_until

from .browser import Browser, browsing
from .conftest import Served, another_router

POOL = "east"
CLOCK_CACHE_S = 1
"""The time for which libfaketime may keep using the previous offset."""

needs_libfaketime = needs(lambda: "" if libfaketime() else "libfaketime is not installed")


@dataclass
class Deployment:
    served: Served
    browser: Browser
    trust: ssl.SSLContext
    second: Popen[bytes]
    second_addresses: dict[str, str]
    clock_file: Path
    ahead_s: int = 0

    @property
    def origins(self) -> tuple[str, str]:
        return self.served.origin, f"https://{self.second_addresses['http']}"

    def now_s(self) -> float:
        return time.time() + self.ahead_s

    def advance_to(self, at_s: float) -> None:
        """Set the wall clocks of all servers and of the page ahead. The browser's cookies keep the real time."""
        assert at_s > self.now_s()
        self.ahead_s = int(at_s - time.time())
        _write_offset(self.clock_file, self.ahead_s)
        shift = f"window.realNow ??= Date.now; Date.now = () => realNow() + {1000 * self.ahead_s}"
        self.browser.execute_cdp_cmd("Page.addScriptToEvaluateOnNewDocument", {"source": shift})
        self.browser.execute_script(shift)
        time.sleep(2 * CLOCK_CACHE_S)

    def tenant(self, name: str, pool: str = "default") -> str:
        """Create a tenant, and return its API key once both routers know it."""
        key = self.served.admin("tenant.create", id=name, pool=pool, plan="unlimited")["api_key"]
        body = {"api_key": key}
        for origin in self.origins:
            with httpx.Client(base_url=origin, headers={"Origin": origin}, verify=self.trust) as http:
                wait_until(lambda: http.post("/console/session", json=body).is_success, "the key", interval_s=0.1)
        return key

    def program(self, key: str, router: int = 0) -> httpx.Client:
        """Return an HTTP client of a router, which raises an error if a request fails."""
        return httpx.Client(
            base_url=f"{self.origins[router]}/v1",
            headers={"Authorization": f"Bearer {key}"},
            verify=self.trust,
            timeout=20,
            event_hooks={"response": [httpx.Response.raise_for_status]},
        )


def certificate_of(cluster: LocalCluster, server: str) -> x509.Certificate:
    return x509.load_pem_x509_certificate((cluster.directory / "tls" / f"{server}.pem").read_bytes())


def _write_offset(file: Path, seconds: int) -> None:
    part = file.with_suffix(".part")
    part.write_text(f"+{seconds}\n")
    part.replace(file)


@contextmanager
def _clock_from(file: Path) -> Iterator[None]:
    """Inside the block, new processes add the offset in a file to their wall clock."""
    _write_offset(file, 0)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("LD_PRELOAD", str(libfaketime().with_name("libfaketimeMT.so.1")))  # Routers have threads.
        patch.setenv("FAKETIME_TIMESTAMP_FILE", str(file))
        patch.setenv("FAKETIME_CACHE_DURATION", str(CLOCK_CACHE_S))
        patch.setenv("FAKETIME_DONT_FAKE_MONOTONIC", "1")
        patch.setenv("FAKETIME_FORCE_MONOTONIC_FIX", "0")
        yield


def trusting(certificate: x509.Certificate) -> str:
    """Return the option with which Chromium accepts this certificate's key, and no other unknown one."""
    key = certificate.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    return f"ignore-certificate-errors-spki-list={base64.b64encode(hashlib.sha256(key).digest()).decode()}"


@contextmanager
def deploy(directory: Path) -> Iterator[Deployment]:
    """Run three nodes, so that the meta group and the group of each pool can fail alone."""
    clock_file, tls = directory / "clock", directory / "cluster" / "tls"
    files = {"cert": "router.pem", "key": "router-key.pem", "ca": "authority.pem"}
    with ExitStack() as stack:
        with _clock_from(clock_file):
            cluster = LocalCluster(directory / "cluster", shape=Shape(3, 1, 1), tls=True, **WITH_HISTORY)
            stack.enter_context(cluster)
            options = [f"--tls-{option}={tls / file}" for option, file in files.items()]
            second, addresses = stack.enter_context(another_router(cluster, *options))
        trust = ssl.create_default_context(cafile=cluster.authority)
        served = Served(cluster, stack.enter_context(httpx.Client(timeout=20, verify=trust)), "")
        served.admin("pool.create", name=POOL, groups=1)
        browser = stack.enter_context(browsing(served.origin, trusting(certificate_of(cluster, "router"))))
        wait_until(lambda: served.admin("cluster.show")["settled"], "the new pool", 60, interval_s=0.25)
        yield Deployment(served, browser, trust, second, addresses, clock_file)
