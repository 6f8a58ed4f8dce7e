"""The settings of a developer's shell do not reach the tests."""

import os
import tempfile

import pytest

from .environment import isolate, shell_proxies


@pytest.fixture(autouse=True)
def _own_environment(monkeypatch):
    monkeypatch.setattr(os, "environ", {"PATH": "/bin", "USER": "ada"})
    monkeypatch.setattr(tempfile, "tempdir", "/var/tmp")


@pytest.mark.parametrize("name", ["http_proxy", "ALL_PROXY", "FORCE_COLOR", "OTEL_SDK_DISABLED", "HOLDFAST_CA"])
def test_setting_is_removed(name):
    os.environ[name] = "1"
    isolate()
    assert name not in os.environ


def test_installers_keep_the_proxy_in_a_worker():
    os.environ.update(https_proxy="http://127.0.0.1:9", no_proxy="mirror.example")
    isolate()
    isolate()
    assert shell_proxies()["https_proxy"] == "http://127.0.0.1:9"
    assert shell_proxies()["no_proxy"].startswith("mirror.example,127.0.0.1")


@pytest.mark.parametrize(("folder", "used"), [("/var/tmp", "/var/tmp"), ("/my tmp", "/tmp"), ("/" + "x" * 48, "/tmp")])
def test_temporary_folder_is_replaced_only_if_it_is_long_or_needs_quotes(folder, used):
    tempfile.tempdir = folder
    isolate()
    assert tempfile.gettempdir() == used
