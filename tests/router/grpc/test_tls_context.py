"""The gRPC port rarely replaces its TLS context, because a replacement can crash grpcio.

Only the context that began a TLS session can resume it, so a client sees each replacement.
"""

import socket
import ssl
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest

from holdfast.cluster.certificates import make_certificates
from holdfast_common.protocol.security.tls import Certificates, TlsFiles
from holdfast_router.grpc import credentials


@pytest.fixture
def tls(tmp_path):
    make_certificates(tmp_path, "test", [])
    return Certificates(
        TlsFiles(tmp_path / "router.pem", tmp_path / "router-key.pem", tmp_path / "tenant-authority.pem")
    )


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
