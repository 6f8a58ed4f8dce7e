"""Parsing of API keys and URLs in the forms in which people type and store them."""

from __future__ import annotations

import asyncio
import codecs
import os
import re
from pathlib import Path

import pytest

import holdfast.admin
import holdfast.sync
from holdfast._transport.discovery import Credentials, announce
from holdfast._transport.url import key_of, parse_url
from holdfast.cluster.certificates import make_certificates
from holdfast.errors import InvalidArgument, Unauthenticated, Unavailable
from holdfast_common.protocol.security.tls import TlsFiles, listening_context
from holdfast_common.servers.settings import SETTINGS
from tests.sdk.service import KEY, Service
from tests.support.sources import PRODUCT

ROOT = Path(__file__).parents[2]
SECRET = "s3cr3t-of_somebody".ljust(43, "x")
FULL_KEY = f"hf_abcdefghijkl_{SECRET}"
TYPED = [
    FULL_KEY,
    f"{FULL_KEY}\n",
    f"  {FULL_KEY}\r\n\r\n",
    f'"{FULL_KEY}"',
    f"'{FULL_KEY}'\n",
    f"\u201c{FULL_KEY}\u201d",
    f"Bearer {FULL_KEY}",
    f'"bearer  {FULL_KEY}"\n',
    f"\ufeff{FULL_KEY}",
]


@pytest.fixture(autouse=True)
def _no_settings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("HOLDFAST_URL", "HOLDFAST_API_KEY", "HOLDFAST_API_KEY_FILE", "HOLDFAST_CA"):
        monkeypatch.delenv(name, raising=False)
    # Hide the clusters that 'holdfast up' has announced from other terminals.
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


@pytest.mark.parametrize("typed", TYPED, ids=ascii)
def test_whitespace_quotes_and_a_bearer_prefix_are_stripped_from_an_api_key(
    typed: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert key_of(typed) == FULL_KEY
    file = tmp_path / "key"
    file.write_bytes(typed.encode())
    monkeypatch.setenv("HOLDFAST_API_KEY_FILE", f'"{file}"')
    assert key_of(None) == FULL_KEY
    monkeypatch.setenv("HOLDFAST_API_KEY_FILE", "/nowhere")
    monkeypatch.setenv("HOLDFAST_API_KEY", typed)
    assert key_of(None) == FULL_KEY


@pytest.mark.parametrize(
    ("mark", "encoding"),
    [
        (codecs.BOM_UTF8, "utf-8"),
        (codecs.BOM_UTF16_LE, "utf-16-le"),
        (codecs.BOM_UTF16_BE, "utf-16-be"),
        (b"", "utf-16-le"),
        (b"", "utf-16-be"),
    ],
)
def test_key_file_may_be_utf8_or_utf16(
    mark: bytes, encoding: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "key"
    file.write_bytes(mark + f"{FULL_KEY}\r\n".encode(encoding))
    monkeypatch.setenv("HOLDFAST_API_KEY_FILE", str(file))
    assert key_of(None) == FULL_KEY


@pytest.mark.parametrize(
    ("typed", "flaw"),
    [
        (f"{FULL_KEY}\n{FULL_KEY}", "a space or a line break"),
        (FULL_KEY[:30] + "\n" + FULL_KEY[30:], "a space or a line break"),
        (SECRET, "begin with hf_"),
        (f"HOLDFAST_API_KEY={FULL_KEY}", "begin with hf_"),
        (f"Bearer: {FULL_KEY}", "begin with hf_"),
        (f"{FULL_KEY}\u2026", "characters that keys never contain"),
    ],
    ids=ascii,
)
def test_malformed_key_is_rejected_without_appearing_in_error(
    typed: str, flaw: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refusal(api_key: str | None) -> str:
        with pytest.raises(InvalidArgument, match=flaw) as caught:
            holdfast.connect("holdfast://127.0.0.1:1", api_key)
        return str(caught.value)

    told = {"api_key": refusal(typed)}
    file = tmp_path / "key"
    file.write_text(typed, encoding="utf-8")
    monkeypatch.setenv("HOLDFAST_API_KEY_FILE", str(file))
    told[str(file)] = refusal(None)
    monkeypatch.setenv("HOLDFAST_API_KEY", typed)
    told["HOLDFAST_API_KEY"] = refusal(None)
    for source, text in told.items():
        assert text.startswith(source)
        assert "hf_ID_SECRET" in text
        assert SECRET[:8] not in text


def test_key_passed_as_url_or_file_name_does_not_appear_in_error(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(InvalidArgument, match="swapped") as swapped:
        parse_url(FULL_KEY)
    monkeypatch.setenv("HOLDFAST_API_KEY_FILE", FULL_KEY)
    with pytest.raises(InvalidArgument, match="set HOLDFAST_API_KEY") as no_file:
        key_of(None)
    assert SECRET not in str(swapped.value) + str(no_file.value)


def test_bytes_arguments_and_an_empty_key_file_are_rejected_with_an_explanation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(InvalidArgument, match="api_key must be a string, got bytes"):
        key_of(FULL_KEY.encode())  # type: ignore[arg-type]
    with pytest.raises(InvalidArgument, match="url must be a string, got bytes"):
        parse_url(b"holdfast://a")  # type: ignore[arg-type]
    file = tmp_path / "key"
    file.write_text("\n")
    monkeypatch.setenv("HOLDFAST_API_KEY_FILE", str(file))
    with pytest.raises(InvalidArgument, match="which is empty"):
        key_of(None)


async def test_client_connects_with_quotes_and_newlines_in_environment(
    service: Service, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOLDFAST_URL", f'"{service.url}"\n')
    monkeypatch.setenv("HOLDFAST_API_KEY", f"{KEY}\n")
    async with holdfast.connect() as client, client.lock("a") as lock:
        assert lock.held


@pytest.mark.parametrize(
    ("typed", "hosts"),
    [
        ("holdfast://a", [("a", 8420)]),
        ("holdfast://a:1,b:2/", [("a", 1), ("b", 2)]),
        ("holdfast://[::1]", [("::1", 8420)]),
        ("holdfast://[::1]:9", [("::1", 9)]),
        ("holdfast://[fe80::1%eth0],[2001:db8::6]:7", [("fe80::1%eth0", 8420), ("2001:db8::6", 7)]),
    ],
)
def test_url_is_parsed_into_hosts_and_ports(typed: str, hosts: list[tuple[str, int]]) -> None:
    assert list(parse_url(typed).hosts) == hosts


@pytest.mark.parametrize(
    ("typed", "told"),
    [
        ("holdfast://::1:8420", r"or \[::1\]:8420"),
        ("holdfast://[::1", "not host:port"),
        ("holdfast://[::1]8420", "not host:port"),
        ("holdfast://[a]:1", "not host:port"),
        ("holdfast://a:b:1", "not host:port"),
        ("holdfast://a:", "not host:port"),
        ("holdfast://a:65536", "not host:port"),
        ("holdfast://a:" + "1" * 5000, "not host:port"),
        ("holdfast://a:1,", "not host:port"),
        ("127.0.0.1:8420", "write holdfast://"),
        ("http://127.0.0.1:8421", "a separate router port"),
    ],
    ids=lambda text: text[:30],
)
def test_error_for_an_invalid_url_explains_the_expected_format(typed: str, told: str) -> None:
    with pytest.raises(InvalidArgument, match=told):
        parse_url(typed)


def test_unknown_environment_variable_warns_once_at_callers_line(
    monkeypatch: pytest.MonkeyPatch, recwarn: pytest.WarningsRecorder
) -> None:
    monkeypatch.setenv("HOLDFAST_API_KY", KEY)
    monkeypatch.setenv("HOLDFAST_COLOUR", "green")
    for _ in range(2):
        with pytest.raises(InvalidArgument):
            holdfast.sync.connect("holdfast://127.0.0.1:1")
        with pytest.raises(InvalidArgument):
            holdfast.connect("holdfast://127.0.0.1:1")
    told = {str(warning.message): warning.filename for warning in recwarn}
    assert told == {
        "Holdfast has no variable HOLDFAST_API_KY: did you mean HOLDFAST_API_KEY?": __file__,
        "Holdfast has no variable HOLDFAST_COLOUR": __file__,
    }
    assert len(recwarn) == 2


def test_known_and_kubernetes_environment_variables_do_not_warn(monkeypatch: pytest.MonkeyPatch) -> None:
    """The test configuration turns any warning into an error."""
    named = {
        name
        for part in PRODUCT
        for path in (ROOT / part).rglob("*.py")
        for name in re.findall(r"\bHOLDFAST_[A-Z_]*[A-Z]\b", path.read_text())
    }
    assert "HOLDFAST_URL" in named
    set_by_kubernetes = {
        *("HOLDFAST_SERVICE_HOST", "HOLDFAST_SERVICE_PORT", "HOLDFAST_SERVICE_PORT_GRPC", "HOLDFAST_PORT"),
        *("HOLDFAST_PORT_8420_TCP", "HOLDFAST_PORT_8420_TCP_ADDR", "HOLDFAST_ROUTER_PORT_8420_TCP_PROTO"),
    }
    of_servers = {setting.variable_of(server) for setting in SETTINGS for server in setting.servers}
    for name in named | of_servers | set_by_kubernetes | {"HOLDFAST_TEST_URL"}:
        monkeypatch.setenv(name, "")
    holdfast.connect("holdfast://127.0.0.1:1", KEY)


def announced(service: Service, authority: str = "") -> None:
    """Announce the service as a local cluster, like ``holdfast up``."""
    announce(Credentials(service.url, KEY, os.getpid(), authority=authority), str(service.ports[0]))


async def test_local_cluster_is_discovered_without_settings(service: Service, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(InvalidArgument, match=r"HOLDFAST_URL.*holdfast up"):
        holdfast.connect()
    announced(service)
    async with holdfast.connect() as client, client.lock("a") as lock:
        assert lock.held
    monkeypatch.setenv("HOLDFAST_URL", f"{service.url}/")
    async with holdfast.connect() as client:
        assert not (await client.get("a")).held
    async with holdfast.connect(service.url) as client:
        assert not (await client.get("a")).held


async def test_explicit_settings_take_precedence_over_local_cluster(
    service: Service, monkeypatch: pytest.MonkeyPatch
) -> None:
    announced(service)
    monkeypatch.setenv("HOLDFAST_API_KEY", "hf_far")
    with pytest.raises(InvalidArgument, match="HOLDFAST_URL"):
        holdfast.connect()
    monkeypatch.setenv("HOLDFAST_URL", service.url)
    with pytest.raises(Unauthenticated):
        await holdfast.connect()
    monkeypatch.delenv("HOLDFAST_API_KEY")
    monkeypatch.setenv("HOLDFAST_URL", "holdfast://127.0.0.1:1")
    for url, key in ((None, None), ("holdfast://127.0.0.1:1", None), ("", None), (service.url, "")):
        with pytest.raises(InvalidArgument, match=r"HOLDFAST_API_KEY|HOLDFAST_URL"):
            holdfast.connect(url, key)


async def test_url_is_required_when_several_local_clusters_run(service: Service) -> None:
    another = Service()
    await another.start()
    try:
        announced(service)
        announced(another)
        with pytest.raises(InvalidArgument, match=f"several clusters.*{service.url}"):
            holdfast.connect()
        async with holdfast.connect(another.url) as client:
            assert not client.closed
    finally:
        await another.stop()


@pytest.mark.usefixtures("steady_clock")
async def test_ca_of_local_cluster_is_trusted_unless_environment_overrides_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    make_certificates(tmp_path / "tls", "c1", ())
    make_certificates(tmp_path / "another", "c2", ())
    service = Service()
    files = TlsFiles(tmp_path / "tls" / "router.pem", tmp_path / "tls" / "router-key.pem")
    await service.start(tls=listening_context(files))
    try:
        announced(service, str(tmp_path / "tls" / "authority.pem"))
        async with holdfast.connect() as client:
            assert not (await client.get("a")).held
        assert "HOLDFAST_CA" not in os.environ
        monkeypatch.setenv("HOLDFAST_CA", str(tmp_path / "another" / "authority.pem"))
        with pytest.raises(Unavailable, match="HOLDFAST_CA"):
            await holdfast.connect(timeout=0.5)
        async with holdfast.connect(timeout=0.5, lazy=True) as standby:
            with pytest.raises(Unavailable, match=r"(?s)(?=.*within [0-9.]{1,3} s).*HOLDFAST_CA"):
                await standby.lock("a", wait=3600).acquire()
    finally:
        await service.stop()


def test_missing_home_directory_disables_local_discovery(monkeypatch: pytest.MonkeyPatch) -> None:
    def no_home() -> Path:
        raise RuntimeError("Could not determine home directory.")

    monkeypatch.delenv("XDG_STATE_HOME")
    monkeypatch.setattr(Path, "home", no_home)
    with pytest.raises(InvalidArgument, match="HOLDFAST_URL"):
        holdfast.connect()


@pytest.mark.parametrize(
    ("greeting", "protocol"),
    [
        (b"HTTP/1.1 400 Bad Request\r\n\r\n", "HTTP"),
        (b"-ERR unknown command\r\n", "Redis"),
        (b"\0\0\x12\4\0\0\0\0\0" + bytes(18), "gRPC"),
    ],
)
@pytest.mark.usefixtures("steady_clock")
async def test_connecting_to_http_or_grpc_port_explains_the_mistake(greeting: bytes, protocol: str) -> None:
    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(1)
        writer.write(greeting)
        writer.close()

    async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
        url = f"holdfast://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        with pytest.raises(Unavailable, match=f"this port is for {protocol}; SDKs use .* 8420"):
            await holdfast.connect(url, KEY, timeout=0.3)
        with pytest.raises(Unavailable, match=f"this port is for {protocol}; SDKs use .* 8420"):
            await holdfast.admin.connect(url, KEY)
