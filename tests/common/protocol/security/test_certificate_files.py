"""Tests the forms in which people save certificates, and what stays in force when a file is unusable."""

from __future__ import annotations

import asyncio
import codecs
import datetime
import logging
import os
import ssl

import msgspec
import pytest
import trustme
from cryptography.hazmat.primitives import serialization

from holdfast.cluster.certificates import make_certificates
from holdfast.errors import InvalidArgument
from holdfast_common.protocol.security.tls import Certificates, TlsFiles, TlsUnusable, TrustStore
from holdfast_common.protocol.status import ClusterStatus, NodeStatus, RouterStatus
from holdfast_common.servers import expiry
from holdfast_common.servers.expiry import certificate_expiries, certificate_status, warn_of_expiry
from holdfast_common.servers.health import find_warnings

NAMES = ("router.pem", "router-key.pem", "authority.pem")


def files_in(directory):
    return TlsFiles(*(directory / name for name in NAMES))


@pytest.fixture
def files(tmp_path):
    make_certificates(tmp_path, "c", [], days=2)
    return files_in(tmp_path)


def days_left(loaded):
    end = dict(certificate_expiries([loaded]))[loaded.files.certificate]
    return round((end - datetime.datetime.now(datetime.UTC)) / datetime.timedelta(days=1))


def issue(files, start_days, end_days):
    now = datetime.datetime.now(datetime.UTC)
    start, end = (now + datetime.timedelta(days) for days in (start_days, end_days))
    issued = trustme.CA().issue_cert("a", not_before=start, not_after=end)
    issued.cert_chain_pems[0].write_to_path(files.certificate)
    issued.private_key_pem.write_to_path(files.key)


def rewrite(path, change):
    path.write_bytes(change(path.read_bytes()))


def key_as(encoding, form, encryption):
    return lambda data: serialization.load_pem_private_key(data, None).private_bytes(encoding, form, encryption)


@pytest.mark.parametrize(
    "saved",
    [
        lambda data: codecs.BOM_UTF8 + data,
        lambda data: data.decode().replace("\n", "\r\n").encode("utf-16"),
        lambda data: data.decode().encode("utf-16-be"),
        lambda data: "Bag Attributes: für\n".encode("latin-1") + data.rstrip(),
        lambda data: data.replace(b"\n", b"\n    "),
    ],
)
def test_pem_is_understood_however_it_was_saved(files, saved):
    loaded = Certificates(files)
    make_certificates(files.key.parent, "c", [], days=40)
    plain = Certificates(files).material
    for path in (files.certificate, files.key, files.ca):
        rewrite(path, saved)
    assert loaded.refresh()
    assert loaded.material == plain
    assert len(TrustStore(files.ca).context.get_ca_certs()) == 1
    make_certificates(files.key.parent, "c", [])


def test_every_ca_of_a_concatenated_file_is_trusted(files):
    other = trustme.CA().cert_pem.bytes()
    rewrite(files.ca, lambda data: codecs.BOM_UTF8 + other.rstrip() + codecs.BOM_UTF8 + data)
    assert len(TrustStore(files.ca).context.get_ca_certs()) == 2
    make_certificates(files.key.parent, "c", [])


PASSWORD = serialization.BestAvailableEncryption(b"password")
PEM, DER, FORMS = serialization.Encoding.PEM, serialization.Encoding.DER, serialization.PrivateFormat


@pytest.mark.parametrize(
    ("role", "change", "words"),
    [
        ("certificate", lambda data: b"", "is empty"),
        ("ca", lambda data: codecs.BOM_UTF8 + b"\n", "is empty"),
        ("key", lambda data: data[:100], "half written"),
        ("certificate", lambda data: data + data[:100], "half written"),
        ("ca", lambda data: data + data[:8], "half written"),
        ("ca", lambda data: data[100:] + data, "no BEGIN line"),
        ("certificate", lambda data: data[:93] + data[158:], "damaged"),
        ("certificate", lambda data: data.replace(b"\n", b"\\n"), "damaged"),
        ("ca", lambda data: data + data.decode().encode("utf-16"), "mixes UTF-8 and UTF-16"),
        ("certificate", lambda data: ssl.PEM_cert_to_DER_cert(data.decode()), "DER"),
        ("key", key_as(DER, FORMS.PKCS8, serialization.NoEncryption()), "DER"),
        ("key", key_as(PEM, FORMS.PKCS8, PASSWORD), "encrypted"),
        ("key", key_as(PEM, FORMS.TraditionalOpenSSL, PASSWORD), "encrypted"),
        ("key", lambda data: trustme.CA().private_key_pem.bytes(), "does not match"),
        ("key", lambda data: trustme.CA().cert_pem.bytes(), "must contain a PEM private key"),
        ("certificate", lambda data: trustme.CA().cert_pem.bytes() + data, "must come first"),
    ],
)
def test_unusable_file_is_named_with_its_cause_and_the_last_good_one_stays(files, role, change, words):
    loaded, path = Certificates(files), getattr(files, role)
    make_certificates(path.parent, "c", [], days=40)
    good = path.read_bytes()
    rewrite(path, change)
    for load in (lambda: Certificates(files), loaded.refresh, lambda: loaded.refresh(force=True)):
        with pytest.raises(TlsUnusable, match=words) as raised:
            load()
        assert str(path) in str(raised.value)
    assert not loaded.refresh()
    assert (days_left(loaded), certificate_status([loaded])["certificate_errors"]) == (2, [str(raised.value)])
    path.write_bytes(good)
    assert loaded.refresh()
    assert (days_left(loaded), certificate_status([loaded])["certificate_errors"]) == (40, [])


@pytest.mark.parametrize(("start", "end", "words"), [(-9, -1, "expired on"), (1, 9, "not valid until")])
def test_invalid_certificate_does_not_replace_a_valid_one(files, start, end, words):
    loaded = Certificates(files)
    issue(files, start, end)
    with pytest.raises(TlsUnusable, match=words):
        loaded.refresh()
    assert days_left(loaded) == 2


def test_change_that_keeps_size_and_time_of_the_file_is_loaded(files):
    loaded, before, good = Certificates(files), files.key.stat(), files.key.read_bytes()
    for data in (b"x" * len(good), good):
        files.key.write_bytes(data)
        os.utime(files.key, ns=(before.st_atime_ns, before.st_mtime_ns))
        if data != good:
            with pytest.raises(TlsUnusable):
                loaded.refresh()
    assert loaded.refresh()


def test_swap_of_a_linked_directory_as_in_kubernetes_is_followed(tmp_path):
    for days in (2, 40):
        make_certificates(tmp_path / f"..{days}", "c", [], days=days)
    for name in NAMES:
        (tmp_path / name).symlink_to(f"..data/{name}")

    def swap(target):
        (tmp_path / "..data_tmp").symlink_to(target)
        (tmp_path / "..data_tmp").replace(tmp_path / "..data")

    swap("..2")
    loaded, trust = Certificates(files_in(tmp_path)), TrustStore(tmp_path / "authority.pem")
    first = trust.current()
    swap("..gone")
    with pytest.raises(TlsUnusable, match="symbolic link to a missing file"):
        loaded.refresh()
    assert trust.current() is first
    swap("..40")
    assert loaded.refresh()
    assert days_left(loaded) == 40
    assert trust.current().get_ca_certs() != first.get_ca_certs()


@pytest.mark.parametrize("typed", ['"~/authority.pem"\r', " authority.pem\n"])
def test_ca_variable_is_cleaned_and_survives_a_change_of_directory(files, monkeypatch, typed):
    monkeypatch.setenv("HOME", str(files.key.parent))
    monkeypatch.setenv("HOLDFAST_CA", typed)
    monkeypatch.chdir(files.key.parent)
    trust = TrustStore()
    monkeypatch.chdir("/")
    rewrite(files.ca, lambda data: data + trustme.CA().cert_pem.bytes())
    assert len(trust.current().get_ca_certs()) == 2


def test_client_keeps_its_cas_and_warns_once_while_the_file_is_unusable(files, caplog):
    trust = TrustStore(files.ca)
    first = trust.current()
    files.ca.write_text("")
    assert [trust.current(), trust.current()] == [first, first]
    assert ["is empty" in record.getMessage() for record in caplog.records] == [True]
    with pytest.raises(InvalidArgument, match=r"HOLDFAST_CA.*is empty"):
        TrustStore(files.ca)


def test_client_follows_the_bundle_of_the_system(files, monkeypatch):
    monkeypatch.delenv("HOLDFAST_CA", raising=False)
    monkeypatch.setenv("SSL_CERT_FILE", str(files.ca))
    trust = TrustStore()
    rewrite(files.ca, lambda data: data + trustme.CA().cert_pem.bytes())
    assert len(trust.current().get_ca_certs()) == 2


async def test_expiry_warning_follows_the_certificate_in_force(files, caplog, monkeypatch):
    monkeypatch.setattr(expiry, "TLS_LOOK_S", 0.001)
    issue(files, -40, 1.5)
    loaded = Certificates(files := TlsFiles(files.certificate, files.key))
    issue(files, -40, 10.5)
    warning = asyncio.create_task(warn_of_expiry([loaded], logging.getLogger("expiry")))
    async with asyncio.timeout(30):
        for count in (1, 2):
            while len(caplog.records) < count:
                await asyncio.sleep(0.001)
            loaded.refresh()
    warning.cancel()
    assert [record.days for record in caplog.records] == [1, 10]


@pytest.mark.parametrize(
    ("age_days", "left_days", "is_expiring"),
    [(0.1, 0.9, False), (0.74, 0.26, False), (0.76, 0.24, True), (61, 29, False), (334, 31, False), (336, 29, True)],
)
def test_status_warns_in_the_last_quarter_of_the_lifetime_and_for_30_days_at_most(
    files, age_days, left_days, is_expiring
):
    issue(files, -age_days, left_days)
    status = {"node": 1, "up": True, **certificate_status([Certificates(files)])}
    cluster = ClusterStatus(router=RouterStatus(""), nodes=[msgspec.convert(status, NodeStatus)])
    assert [finding.kind for finding in find_warnings(cluster)] == ["certificate"] * is_expiring


def test_client_follows_its_certificate_and_keeps_it_while_the_files_disagree(files, monkeypatch):
    monkeypatch.setenv("HOLDFAST_CERT", str(files.certificate))
    monkeypatch.setenv("HOLDFAST_CERT_KEY", str(files.key))
    trust, old_key = TrustStore(files.ca), files.key.read_bytes()
    first = trust.current()
    issue(files, -1, 10)
    new_key = files.key.read_bytes()
    files.key.write_bytes(old_key)
    assert trust.current() is first
    with pytest.raises(InvalidArgument, match=r"HOLDFAST_CERT and HOLDFAST_CERT_KEY: the key .* does not match"):
        TrustStore(files.ca)
    files.key.write_bytes(new_key)
    assert trust.current() is not first
    assert (trust.own.chain[0].end - trust.own.chain[0].start).days == 11


def test_hosts_are_stored_as_clients_compare_them(tmp_path):
    make_certificates(tmp_path, "c", [], hosts=["Bücher.example.", "[2001:db8::1]", "*.example"])
    der = ssl.PEM_cert_to_DER_cert((tmp_path / "router.pem").read_text())
    assert all(name in der for name in (b"\x82\x15xn--bcher-kva.example", b"\x87\x10\x20\x01\x0d\xb8", b"*.example"))


def test_status_can_be_encoded_if_a_path_is_not_utf_8(tmp_path):
    directory = tmp_path / os.fsdecode(b"M\xfcller")
    make_certificates(directory, "c", [])
    loaded = Certificates(files_in(directory))
    loaded.files.key.unlink()
    with pytest.raises(TlsUnusable):
        loaded.refresh()
    assert repr(msgspec.msgpack.encode(certificate_status([loaded]))).count("udcfcller") == 3
