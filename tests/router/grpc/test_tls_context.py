"""The gRPC port rarely replaces its TLS context, because a replacement can crash grpcio.

Only the context that began a TLS session can resume it, so a client sees each replacement.
"""

import socket
import ssl
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest

from holdfast.cluster.certificates import make_certificates
from holdfast_common.protocol.security.tls import Certificates, TlsFiles
from holdfast_router.grpc import credentials


@pytest.fixture
def tls(tmp_path, request):
    make_certificates(tmp_path, "test", [])
    ca = tmp_path / "tenant-authority.pem" if getattr(request, "param", True) else None
    return Certificates(TlsFiles(tmp_path / "router.pem", tmp_path / "router-key.pem", ca))


@pytest.fixture
def is_resumed(tls, tmp_path):
    """Provide a function that connects again, and returns whether the server has resumed the previous session."""
    server = grpc.server(ThreadPoolExecutor(1))
    port = server.add_secure_port("127.0.0.1:0", credentials.server_credentials(tls))
    context = ssl.create_default_context(cafile=tmp_path / "authority.pem")
    context.load_cert_chain(tmp_path / "tenant.pem", tmp_path / "tenant-key.pem")
    context.set_alpn_protocols(["h2"])
    session = None

    def connect():
        nonlocal session
        with (
            socket.create_connection(("127.0.0.1", port), 30) as plain,
            context.wrap_socket(plain, server_hostname="127.0.0.1", session=session) as stream,
        ):
            if not stream.recv(1):  # The session's ticket precedes the first data.
                raise ConnectionResetError
            session = stream.session
            return stream.session_reused

    server.start()
    assert not connect()
    yield connect
    assert server.stop(None).wait(30)


def test_context_is_replaced_once_after_a_renewal(tls, is_resumed, tmp_path):
    assert not tls.refresh(force=True)
    assert is_resumed()
    make_certificates(tmp_path, "test", [])
    assert tls.refresh()
    assert not is_resumed()
    assert is_resumed()


def test_session_ends_when_its_ca_is_no_longer_trusted(tls, is_resumed, tmp_path):
    tls.files.ca.write_bytes((tmp_path / "authority.pem").read_bytes())
    assert tls.refresh()
    with pytest.raises((ssl.SSLError, ConnectionError)):
        is_resumed()


def test_session_ends_when_the_context_is_old(is_resumed, monkeypatch):
    later_ms = credentials.boottime_ms() + credentials.CONTEXT_AGE_MS
    monkeypatch.setattr(credentials, "boottime_ms", lambda: later_ms)
    assert not is_resumed()
    assert is_resumed()


@pytest.mark.parametrize("tls", [False], indirect=True)
def test_old_context_stays_without_client_certificates(is_resumed, monkeypatch):
    monkeypatch.setattr(credentials, "CONTEXT_AGE_MS", 0)
    assert is_resumed()


FAILING_HANDSHAKES = """
import socket, sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from holdfast_common.protocol.security.tls import Certificates, TlsFiles
from holdfast_router.grpc import credentials
import grpc

credentials.CONTEXT_AGE_MS = 0
server = grpc.server(ThreadPoolExecutor(1))
tls = Certificates(TlsFiles(*map(Path, sys.argv[2:])))
port = server.add_secure_port("127.0.0.1:0", credentials.server_credentials(tls))
server.start()

def connect(_):
    with socket.create_connection(("127.0.0.1", port), 30) as plain, suppress(ConnectionError):
        plain.sendall(b"GET / HTTP/1.1")
        plain.recv(1)

list(ThreadPoolExecutor(16).map(connect, range(int(sys.argv[1]))))
server.stop(None).wait(30)
"""


def fail_handshakes(tls, count):
    """Run a server that replaces its context for each connection, and return its log."""
    files = tls.files.certificate, tls.files.key, tls.files.ca
    command = [sys.executable, "-c", FAILING_HANDSHAKES, str(count), *files]
    return subprocess.run(command, capture_output=True, text=True, timeout=100, check=True).stderr


def test_failed_handshake_is_not_logged_by_grpcio(tls):
    assert fail_handshakes(tls, 1) == ""


@pytest.mark.long
def test_replacements_during_other_handshakes_do_not_crash_grpcio(tls):
    fail_handshakes(tls, 112)
