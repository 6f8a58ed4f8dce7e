"""Tests how servers read settings from options, variables and a file, and that the docs list every setting."""

from __future__ import annotations

import os
import tomllib
from pathlib import Path

import pytest

from docs.generate.pages import complete
from holdfast_common.servers.settings import SERVERS, SETTINGS, SettingError, configure, settings_of

from ...system.integration.running import holdfast

PAGE = Path(__file__).parents[3] / "docs" / "reference" / "settings.md"


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return tmp_path / "holdfast.toml"


def test_options_override_variables_and_variables_override_file(file: Path) -> None:
    file.write_text('[router]\nlisten = "a:1"\nhttp = "a:2"\ngrpc = "a:3"\nmeta-silence = 5\n[node]\ndata = "x"\n')
    options = {"config": str(file), "grpc": ""}
    found = configure("router", options, {"HOLDFAST_ROUTER_HTTP": "b:2", "HOLDFAST_ROUTER_GRPC": "b:3"})
    assert [found.values[name] for name in ("listen", "http", "grpc")] == ["a:1", "b:2", ""]
    assert found.values["meta_silence"] == 5.0
    assert found.values["log_level"] == "info"
    assert found.origins["listen"] == f"from {file}"
    assert found.origins["http"] == "from HOLDFAST_ROUTER_HTTP"
    assert found.origins["grpc"] == "from --grpc"


def test_variables_of_earlier_releases_still_work() -> None:
    variables = {"HOLDFAST_META_SILENCE_S": "3", "HOLDFAST_REDIS_URL": "redis://a"}
    found = configure("router", {}, variables).values
    assert (found["meta_silence"], found["redis_url"]) == (3.0, "redis://a")
    found = configure("agent", {}, {"HOLDFAST_URL": "holdfast://a", "HOLDFAST_CA": "ca.pem"}).values
    assert (found["url"], found["ca"]) == ("holdfast://a", Path("ca.pem"))


def test_empty_environment_variable_is_ignored_unless_the_setting_may_be_empty() -> None:
    found = configure("router", {}, {"HOLDFAST_ROUTER_HTTP": "", "HOLDFAST_ROUTER_TLS_CERT": ""}).values
    assert (found["http"], found["tls_cert"]) == ("", None)


def test_trailing_comma_in_list_is_ignored() -> None:
    found = configure("router", {}, {"HOLDFAST_ROUTER_CORS_ORIGIN": "https://a, https://b,"}).values
    assert found["cors_origin"] == ("https://a", "https://b")


@pytest.mark.parametrize(
    ("server", "name", "items", "expected"),
    [
        ("node", "join", ["a:1", "b:2"], "a:1,b:2"),
        ("router", "join", ["a:1"], "a:1"),
        ("router", "join", [], None),
        ("agent", "url", ["holdfast://a:1", "holdfast://b:2", "c:3"], "holdfast://a:1,b:2,c:3"),
        (
            "agent",
            "url",
            ["holdfast+unix:///a", "holdfasts://b", "holdfasts://c"],
            "holdfast+unix:///a,holdfasts://b,c",
        ),
    ],
)
def test_comma_separated_setting_accepts_a_list(
    file: Path, server: str, name: str, items: list[str], expected: str | None
) -> None:
    file.write_text(f"[{server}]\n{name} = {items}")
    assert configure(server, {"config": str(file)}, {}).values[name] == expected


def test_relative_paths_are_resolved_against_config_file(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file.write_text('[agent]\nca = "tls/ca.pem"\nlisten = "/run/a.sock"\nkey-file = ["1000:keys/a", "1001:/keys/b"]\n')
    monkeypatch.chdir(file.parent)
    found = configure("agent", {"config": file.name}, {}).values
    assert found["ca"] == file.parent / "tls/ca.pem"
    assert found["listen"] == Path("/run/a.sock")
    assert found["key_file"] == (f"1000:{file.parent}/keys/a", "1001:/keys/b")


def test_tilde_is_expanded_in_config_file_and_in_options(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", "/home/me")
    monkeypatch.chdir(file.parent)
    file.write_text('[agent]\nca = "~/ca.pem"\nlisten = "~nobody-here/a.sock"\nkey-file = ["1:~/key"]\n')
    found = configure("agent", {"config": str(file)}, {}).values
    assert (found["ca"], found["key_file"]) == (Path("/home/me/ca.pem"), ("1:/home/me/key",))
    assert found["listen"] == file.parent / "~nobody-here/a.sock"
    found = configure("agent", {"ca": "~/ca.pem", "key_file": ["1:~nobody-here"]}, {}).for_log()
    assert (found["ca"], found["key-file"]) == ("/home/me/ca.pem", [f"1:{file.parent}/~nobody-here"])


@pytest.mark.parametrize("saved", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("end", ["\n", "\r\n"])
def test_config_file_may_have_bom_and_crlf(file: Path, saved: str, end: str) -> None:
    file.write_bytes(f"[node]{end}# Köln{end}data = 'x'{end}plaintext = true{end}".encode(saved))
    found = configure("node", {"config": str(file)}, {}).values
    assert (found["data"], found["plaintext"]) == (file.parent / "x", True)


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ('[router]\nlissen = "a:1"', "[router] has no setting lissen: did you mean listen?"),
        ('[router]\ntls_cert = "a"', "did you mean tls-cert?"),
        ('[router]\ndata = "a"', "[router] has no setting data: it belongs to [node]"),
        ('[routers]\nlisten = "a:1"', "there is no table [routers]: did you mean [router]?"),
        ('listen = "a:1"', "put it below a line [router]"),
        ("[node]\ndatum = 1", "[node] has no setting datum: did you mean data?"),
        ("[router]\nmeta-silence = true", "meta-silence of [router] must be a number"),
        ("[router]\nmeta-silence = true", "must be a number"),
        ("[router]\nmeta-silence = -1", "must be greater than 0 s, got -1"),
        ('[router]\nplaintext = "yes"', "must be true or false"),
        ('[router]\ncors-origin = "a"', "must be a list, each item a quoted string"),
        ('[router]\nhttp = ["a"]', "must be a quoted string"),
        ("[router]\nlisten = a:1", "is not valid TOML: Invalid value (at line 2, column 10)"),
        ('[router]\nlog-level = "loud"', "must be one of debug, info, warning, error, got 'loud'"),
        ('[router]\ntls-cert = ""', "tls-cert of [router] is empty: leave it out"),
    ],
)
def test_error_for_an_invalid_config_file_explains_the_fix(file: Path, text: str, said: str) -> None:
    file.write_text(text)
    with pytest.raises(SettingError) as refused:
        configure("router", {"config": str(file)}, {})
    assert str(refused.value).startswith(str(file))
    assert said in str(refused.value)


def test_missing_or_non_utf8_config_file_is_rejected(file: Path) -> None:
    with pytest.raises(SettingError, match=r"argument --config: cannot read .*: No such file"):
        configure("node", {"config": str(file)}, {})
    file.write_text("[node] # Köln", encoding="latin-1")
    with pytest.raises(SettingError, match="save it in that encoding"):
        configure("node", {"config": str(file)}, {})


def test_misspelled_variable_is_rejected_and_kubernetes_variables_are_ignored() -> None:
    with pytest.raises(SettingError, match="HOLDFAST_NODE_ADVERTIZE: did you mean HOLDFAST_NODE_ADVERTISE"):
        configure("node", {}, {"HOLDFAST_NODE_ADVERTIZE": "a:1"})
    with pytest.raises(SettingError, match="HOLDFAST_ROUTER_REDIS_URL: did you mean HOLDFAST_REDIS_URL"):
        configure("router", {}, {"HOLDFAST_ROUTER_REDIS_URL": "redis://a"})
    others = ("HOLDFAST_NODE_PORT", "HOLDFAST_NODE_SERVICE_HOST", "HOLDFAST_NODE_PORT_7001_TCP_ADDR", "HOLDFAST_NODES")
    configure("node", {}, dict.fromkeys(others, "x"))


@pytest.mark.parametrize("command", ["router", "node run", "agent"])
def test_show_config_output_is_valid_config_file(command: str, file: Path) -> None:
    server = command.split(maxsplit=1)[0]
    asked = {
        "router": ["--formation", 'a "b/c.json', "--http", "", "--cors-origin", "https://a", "--plaintext"],
        "node": ["--data", "x", "--listen", "127.0.0.1:0"],
        "agent": ["--key-file", "1:key", "--idle-locks", "0"],
    }[server]
    secret = {**os.environ, "HOLDFAST_REDIS_URL": "redis://:a-secret@a"}
    shown = holdfast(*command.split(), *asked, "--show-config", environment=secret)
    assert (shown.returncode, shown.stderr) == (0, "")
    assert "a-secret" not in shown.stdout
    file.write_text(shown.stdout)
    again = holdfast(*command.split(), "--config", str(file), "--show-config")
    assert tomllib.loads(again.stdout) == tomllib.loads(shown.stdout)
    assert f"# from {asked[0]}\n" in shown.stdout
    assert f"# from {file}\n" in again.stdout


def test_api_key_in_url_is_rejected_and_not_printed() -> None:
    for more in ([], ["--show-config"]):
        refused = holdfast("agent", *more, environment={**os.environ, "HOLDFAST_URL": "holdfast://hf_a_secret@host:1"})
        assert refused.returncode == 78
        assert "must not contain a key" in refused.stderr
        assert "secret" not in refused.stdout + refused.stderr


def test_example_config_in_docs_is_valid(file: Path) -> None:
    page = PAGE.parents[1] / "operations" / "deploy.md"
    file.write_text(page.read_text().partition("```toml\n")[2].partition("```")[0])
    found = [configure(server, {"config": str(file)}, {}) for server in ("node", "router")]
    assert [configuration.missing() for configuration in found] == [[], []]
    # A router without the CA cannot connect to nodes that use TLS.
    assert found[0].values["tls_ca"] == found[1].values["tls_ca"] == file.parent / "tls/authority.pem"


def test_docs_list_every_setting() -> None:
    page = complete(PAGE.read_text())
    sections = {text.split()[0].lower(): text for text in page.split("\n## ")[1:]}
    for server in SERVERS:
        rows = (sections["common"] + sections[server]).splitlines()
        for setting in settings_of(server):
            (row,) = (
                row for row in rows if row.startswith(f"| `{setting.name}` |") and setting.variable_of(server) in row
            )
            assert row.endswith(f"| {setting.help_of(server)} |")
    names = [(server, setting.name) for setting in SETTINGS for server in setting.servers]
    assert len(names) == len(set(names))


@pytest.mark.parametrize(("text", "seconds"), [("301ms", 0.301), ("10", 10.0)])
def test_election_timeout_within_its_limits_is_accepted(text: str, seconds: float) -> None:
    found = configure("node", {"data": "x"}, {"HOLDFAST_NODE_ELECTION_TIMEOUT": text})
    assert found.values["election_timeout"] == pytest.approx(seconds)


@pytest.mark.parametrize("text", ["0.3", "10.1", "1000"])
def test_election_timeout_beyond_its_limits_is_rejected(text: str) -> None:
    with pytest.raises(SettingError, match=f"must be greater than 0.3 s and at most 10 s, got {text}"):
        configure("node", {"data": "x"}, {"HOLDFAST_NODE_ELECTION_TIMEOUT": text})
