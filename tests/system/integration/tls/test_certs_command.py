"""A repeated ``holdfast certs`` keeps what the cluster depends on, or says what has changed and how to undo it."""

import os
import shlex
from pathlib import Path

import pytest
from cryptography import x509

from holdfast.cluster.certificates import ensure_token, make_certificates
from tests.system.integration.examples import BIN, assert_shape, commands, outputs, run
from tests.system.integration.running import holdfast

pytestmark = pytest.mark.long

PAGE = "docs/operations/tls.md"
HOSTS = ["host-1.example", "*.example", "192.0.2.1", "2001:db8::1"]
TLS = Path("tls")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    make_certificates(TLS, "prod", [], hosts=HOSTS)
    ensure_token(TLS, "prod")


def certs(*options, code=0):
    done = holdfast("certs", "--cluster", "prod", "--out", "tls", *options)
    assert done.returncode == code, done.stderr
    assert all(Path(line).exists() for line in done.stdout.splitlines())
    return done.stderr


def hosts():
    extensions = x509.load_pem_x509_certificate((TLS / "router.pem").read_bytes()).extensions
    names = [str(name.value) for name in extensions.get_extension_for_class(x509.SubjectAlternativeName).value]
    assert names[:4] == ["router.prod.holdfast", "localhost", "127.0.0.1", "::1"]
    return names[4:]


def test_renewal_and_add_host_keep_all_names():
    assert "warning" not in certs()
    assert hosts() == HOSTS
    assert "warning" not in certs("--add-host", "new.example", "--add-host", HOSTS[0])
    assert hosts() == [*HOSTS, "new.example"]


def test_host_replaces_the_names_and_its_advice_brings_them_back():
    (warning,) = [line for line in certs("--host", HOSTS[0]).splitlines() if "warning" in line]
    assert hosts() == HOSTS[:1]
    assert HOSTS[0] not in warning
    certs("--host", HOSTS[0], *shlex.split(warning.rpartition(": ")[2]))
    assert hosts() == HOSTS


def test_first_run_without_a_host_warns():
    notes = certs("--out", "typo")
    assert "created a new CA and join token" in notes
    assert "warning: router.pem is valid only for localhost" in notes


@pytest.mark.parametrize("name", ["authority-key.pem", "tenant-authority-key.pem"])
def test_moved_key_must_be_put_back(name):
    moved = (TLS / name).rename(name)
    error = certs(code=78)
    assert f"{name} is missing: put it back" in error
    assert "another directory" not in error
    moved.rename(TLS / name)
    assert "warning" not in certs()


def test_renewal_warns_of_everything_else_that_it_changes():
    make_certificates(TLS, "old", [], hosts=HOSTS, days=730)
    for path in (TLS / "token", *TLS.glob("*authority*")):
        path.unlink()
    notes = certs()
    for words in (" authority.pem was", "tenant-authority.pem was", "token was", "--days 730", "for cluster old"):
        assert words in notes
    assert hosts() == HOSTS


def test_commands_of_the_page_keep_the_names_and_the_token():
    make_certificates(TLS, "prod", [], hosts=[f"host-{number}.example" for number in (1, 2, 3)])
    headings = ("Renew certificates", "Add or remove a name", "Change the CA")
    script = "".join(block for heading in headings for block in commands(PAGE, heading))
    printed = run(["sh", "-ec", f"exec 2>&1\n{script}"], os.environ | {"PATH": f"{BIN}:{os.environ['PATH']}"})
    assert_shape(*outputs(PAGE, "Add or remove a name"), printed)
    assert "warning" not in printed
    assert Path("tls-new/token").read_text() == (TLS / "token").read_text()


def test_names_of_a_damaged_certificate_are_not_dropped_silently():
    (TLS / "router.pem").write_text("damaged")
    assert "its names are not kept" in certs("--add-host", "new.example")


def test_closed_pipe_does_not_hide_the_warning():
    command = '{ "$0" certs --cluster prod --out tls --host new.example | true; } 2>&1'
    assert "has dropped" in run(["sh", "-c", command, str(BIN / "holdfast")], os.environ)
