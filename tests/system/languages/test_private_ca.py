"""A private CA works with one variable. Without it, an acquire fails at once and names that variable."""

from __future__ import annotations

import pytest

from tests.support.optional import needs
from tests.support.polling import wait_until
from tests.support.ports import free_addresses
from tests.system.holders.real_proxies import trust_variables

from .gateway import Link
from .scenario import PATIENCE_S
from .workers import NEEDS_ALL_LANGUAGES, TTL_S, Worker, error_of, for_each

pytestmark = [pytest.mark.long, NEEDS_ALL_LANGUAGES, needs("nginx")]


@pytest.fixture
def readers(languages):
    """The clients that read ``HOLDFAST_CA``. Node reads its own variable."""
    return [client for client in languages if client.name != "javascript"]


def assert_works(client, cluster, url, **variables):
    with Worker(client, cluster, url, **variables) as worker:
        worker.await_grant()
        worker.releases()


def test_client_passes_bad_certificates_and_trusts_any_ca_of_the_file(languages, cluster, gateway):
    both = "".join((gateway.folder / name).read_text() for name in ("foreign-ca.pem", "ca.pem"))
    (gateway.folder / "two CAs.pem").write_text(both)
    urls = ",".join(map(gateway.url, ("expired", "misnamed", "valid")))
    for_each(languages, lambda client: assert_works(client, cluster, urls, **gateway.trust("two CAs.pem")))


def test_quotes_and_whitespace_of_an_env_file_are_ignored_as_by_the_sdk(readers, cluster, gateway):
    typed = f' "{gateway.folder}/ca.pem"\r'
    for_each(readers, lambda client: assert_works(client, cluster, gateway.url(), HOLDFAST_CA=typed))


@pytest.mark.parametrize("certificate", ["valid", "foreign"])
def test_variable_adds_to_the_cas_of_the_runtimes_own_setting(readers, cluster, gateway, tmp_path, certificate):
    (tmp_path / "own.pem").write_text((gateway.folder / "foreign-ca.pem").read_text())
    variables = trust_variables(tmp_path / "own.pem") | gateway.trust()
    for_each(readers, lambda client: assert_works(client, cluster, gateway.url(certificate), **variables))


@pytest.mark.parametrize("has_ca", [False, True], ids=["without the CA", "other faults"])
def test_acquire_fails_at_once_if_every_certificate_is_bad(languages, cluster, gateway, has_ca):
    def scenario(client):
        error = error_of(client, cluster, urls, **(gateway.trust() if has_ca else {"HOLDFAST_CA": ""}))
        assert "certificate" in error, error
        assert ("NODE_EXTRA_CA_CERTS" if client.name == "javascript" else "HOLDFAST_CA") in error, error

    urls = ",".join(map(gateway.url, ("foreign", "expired", "misnamed") if has_ca else ("valid",)))
    for_each(languages, scenario)


def test_wait_goes_on_if_one_certificate_is_bad_and_the_other_url_is_down(languages, cluster, gateway):
    def scenario(client):
        closed_url = f"https://{free_addresses(1)[0]}"
        with (
            Link(gateway, "foreign") as link,
            Worker(client, cluster, f"{link.url},{closed_url}", **gateway.trust()) as worker,
        ):
            wait_until(lambda: len(link.connections) >= 3 or worker.has_said_more(), "three attempts", PATIENCE_S)
            link.switch_to("valid")
            worker.await_grant()
            worker.releases()

    for_each(languages, scenario)


def test_holder_resumes_after_a_moment_with_a_bad_certificate(clients, cluster, gateway):
    def scenario(client):
        with Link(gateway) as link, Worker(client, cluster, link.url, **gateway.trust()) as worker:
            worker.await_grant()
            worker.keeps_lock(1)
            link.switch_to("foreign")
            before = len(link.connections)
            wait_until(lambda: len(link.connections) >= before + 2, "two attempts to resume", TTL_S)
            link.switch_to("valid")
            worker.keeps_lock(TTL_S + 1)
            worker.releases()

    for_each(clients, scenario)


@pytest.mark.parametrize("file", ["missing.pem", "nginx.conf"])
def test_unusable_file_is_refused_by_name_but_only_with_https(readers, cluster, gateway, file):
    def scenario(client):
        error = error_of(client, cluster, f"https://{free_addresses(1)[0]}", **gateway.trust(file))
        assert "HOLDFAST_CA" in error, error
        assert_works(client, cluster, cluster.http_url, **gateway.trust(file))

    for_each(readers, scenario)
