"""Tests that options, variables and files understand or reject the same typed values."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from holdfast._transport.url import parse_url
from holdfast.errors import InvalidArgument
from holdfast_common.servers.settings import SettingError, configure, reachable_address, settings_of

KEY = "hf_abcdefghijkl_" + "Sec-ret_9" * 4 + "abcdefg"


def value_from(source: str, server: str, name: str, text: str, folder: Path) -> object:
    setting = next(each for each in settings_of(server) if each.name == name)
    given = [text] if setting.repeatable else text
    file = folder / "holdfast.toml"
    file.write_text(f"[{server}]\n{name} = {json.dumps(given)}")
    options = {"option": {setting.attribute: given}, "file": {"config": str(file)}}.get(source, {})
    variables = {setting.variable_of(server): text} if source == "variable" else {}
    return configure(server, options, variables).values[setting.attribute]


@pytest.mark.parametrize("source", ["option", "variable", "file"])
@pytest.mark.parametrize(
    ("server", "name", "text", "value"),
    [
        ("router", "cors-origin", "https://Admin.example/", ("https://admin.example",)),
        ("router", "listen", '"[::1]:8420"\r', "[::1]:8420"),
        ("router", "meta-silence", "5min", 300),
        ("router", "tls-ca", "'~/ca.pem'\r\n", Path("/home/me/ca.pem")),
        ("node", "advertise", "bücher.example:1", "xn--bcher-kva.example:1"),
        ("node", "log-level", "DEBUG\r", "debug"),
        ("node", "otlp-endpoint", " http://[::1]:4318/v1/traces/\n", "http://[::1]:4318"),
        ("agent", "max-hold", "1h30m", 5400),
        ("agent", "key-file", "7:~/key\r", ("7:/home/me/key",)),
    ],
)
def test_value_means_the_same_in_every_source(
    source: str, server: str, name: str, text: str, value: object, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", "/home/me")
    assert value_from(source, server, name, text, tmp_path) == value


@pytest.mark.parametrize("server", ["node", "router", "agent"])
@pytest.mark.parametrize("text", [KEY, "redis://user:Sec-ret@host:1"])
def test_secret_in_the_wrong_setting_is_rejected_and_hidden(server: str, text: str, tmp_path: Path) -> None:
    for setting in settings_of(server):
        for source in () if setting.name in ("url", "redis-url") else ("option", "variable", "file"):
            with pytest.raises(SettingError) as caught:
                value_from(source, server, setting.name, text, tmp_path)
            assert "Sec-ret" not in str(caught.value)


def test_repr_of_configuration_hides_redis_url() -> None:
    assert "Sec-ret" not in repr(configure("router", {}, {"HOLDFAST_REDIS_URL": "redis://:Sec-ret@host"}))


@pytest.mark.parametrize("value", ['"https://a, https://b"', "'https://a','https://b/'\r"])
def test_list_in_variable_may_be_quoted_as_a_whole_or_by_item(value: str) -> None:
    found = configure("router", {}, {"HOLDFAST_ROUTER_CORS_ORIGIN": value}).values
    assert found["cors_origin"] == ("https://a", "https://b")


def test_url_is_rejected_as_node_address() -> None:
    with pytest.raises(ValueError, match="without a scheme"):
        reachable_address("http://node-1:7001")


def test_service_url_may_have_quotes_capitals_and_international_host() -> None:
    address = parse_url('"HOLDFASTS://Bücher.example, [::1]:9/"\r\n')
    assert (address.hosts, address.tls) == ((("xn--bcher-kva.example", 8420), ("::1", 9)), True)


@pytest.mark.parametrize(
    "url",
    [
        "holdfast://a/0", "holdfast://a?password=Sec-ret", f"holdfast://a/{KEY}", "user:Sec-ret@a:1", f"Bearer {KEY}",
        "holdfast://m\udcfcller", "holdfast://a b", "holdfast+unix:///a%00b",
    ],
    ids=ascii,
)  # fmt: skip
def test_invalid_service_url_is_rejected_without_its_secret(url: str) -> None:
    with pytest.raises(InvalidArgument) as caught:
        parse_url(url)
    assert "Sec-ret" not in str(caught.value)
