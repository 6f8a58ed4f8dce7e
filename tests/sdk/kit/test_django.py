"""The kit reaches a client that Django's settings create."""

from __future__ import annotations

from pathlib import Path

import pytest

from .isolation import KEY, Trap, run_pytest, trap

__all__ = ["trap"]

SETTINGS = """
import os, holdfast.sync
SECRET_KEY, ALLOWED_HOSTS, ROOT_URLCONF = "test", ["testserver"], "urls"
LOCKS = holdfast.sync.connect(os.environ["REAL_URL"], os.environ["REAL_KEY"])
"""
URLS = """
from django.conf import settings
from django.http import HttpResponse
from django.urls import path

@settings.LOCKS.once("invoices", every=86400, timezone="Europe/Berlin", tolerance=30)
def send():
    return "sent"

urlpatterns = [path("", lambda request: HttpResponse(send() or "skipped"))]
"""
TESTS = """
import pytest
from django.test import Client, override_settings

@pytest.mark.parametrize("fixture", ["holdfast_sync_sim", "holdfast_tenant"] * 2)
def test_view(fixture, request):
    request.getfixturevalue(fixture)
    with override_settings(DEBUG=True):
        assert [Client().get("/").content for _ in range(2)] == [b"sent", b"skipped"]
"""


@pytest.mark.long
def test_client_in_django_settings_is_reset_and_reaches_no_real_cluster(tmp_path: Path, trap: Trap) -> None:
    pytest.importorskip("django")
    files = {"conftest": "import django\ndjango.setup()", "settings": SETTINGS, "urls": URLS, "test_it": TESTS}
    for name, source in files.items():
        (tmp_path / f"{name}.py").write_text(source)
    variables = {"REAL_URL": trap.url, "REAL_KEY": KEY, "DJANGO_SETTINGS_MODULE": "settings"}
    assert "4 passed" in run_pytest(tmp_path, variables, "-p", "holdfast.testing")
    assert not trap.was_reached
