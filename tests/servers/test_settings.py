"""Settings of nodes, routers and the agent: from options, variables and a file, and all of them in the docs."""

from __future__ import annotations

import os
import tomllib
from pathlib import Path

import pytest

from holdfast.servers.settings import SERVERS, SETTINGS, SettingError, configure, settings_of

from ..system.integration.running import holdfast

PAGE = Path(__file__).parents[2] / "docs" / "reference" / "settings.md"


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return tmp_path / "holdfast.toml"


def test_options_win_over_variables_and_these_over_the_file(file: Path) -> None:
    file.write_text('[router]\nlisten = "a:1"\nhttp = "a:2"\ngrpc = "a:3"\nmeta-silence = 5\n[node]\ndata = "x"\n')
    options = {"config": str(file), "grpc": ""}
    found = configure("router", options, {"HOLDFAST_ROUTER_HTTP": "b:2", "HOLDFAST_ROUTER_GRPC": "b:3"})
    assert [found.values[name] for name in ("listen", "http", "grpc")] == ["a:1", "b:2", ""]
    assert found.values["meta_silence"] == 5.0
    assert found.values["log_level"] == "info"
    assert found.origins["listen"] == f"from {file}"
    assert found.origins["http"] == "from HOLDFAST_ROUTER_HTTP"
    assert found.origins["grpc"] == "from --grpc"


def test_variables_of_earlier_releases() -> None:
    variables = {"HOLDFAST_META_SILENCE_S": "3", "HOLDFAST_REDIS_URL": "redis://a"}
    found = configure("router", {}, variables).values
    assert (found["meta_silence"], found["redis_url"]) == (3.0, "redis://a")
    found = configure("agent", {}, {"HOLDFAST_URL": "holdfast://a", "HOLDFAST_CA": "ca.pem"}).values
    assert (found["url"], found["ca"]) == ("holdfast://a", Path("ca.pem"))


def test_an_empty_variable_counts_where_it_says_something() -> None:
    found = configure("router", {}, {"HOLDFAST_ROUTER_HTTP": "", "HOLDFAST_ROUTER_TLS_CERT": ""}).values
    assert (found["http"], found["tls_cert"]) == ("", None)


def test_a_comma_at_the_end_of_a_list_adds_nothing() -> None:
    found = configure("router", {}, {"HOLDFAST_ROUTER_CORS_ORIGIN": "https://a, https://b,"}).values
    assert found["cors_origin"] == ("https://a", "https://b")


def test_relative_files_are_in_the_folder_of_the_file(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file.write_text('[agent]\nca = "tls/ca.pem"\nlisten = "/run/a.sock"\nkey-file = ["1000:keys/a", "1001:/keys/b"]\n')
    monkeypatch.chdir(file.parent)
    found = configure("agent", {"config": file.name}, {}).values
    assert found["ca"] == file.parent / "tls/ca.pem"
    assert found["listen"] == Path("/run/a.sock")
    assert found["key_file"] == (f"1000:{file.parent}/keys/a", "1001:/keys/b")


def test_a_tilde_is_a_home_in_the_file_and_a_name_in_options(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", "/home/me")
    monkeypatch.chdir(file.parent)
    file.write_text('[agent]\nca = "~/ca.pem"\nlisten = "~nobody-here/a.sock"\nkey-file = ["1:~/key"]\n')
    found = configure("agent", {"config": str(file)}, {}).values
    assert (found["ca"], found["key_file"]) == (Path("/home/me/ca.pem"), ("1:/home/me/key",))
    assert found["listen"] == file.parent / "~nobody-here/a.sock"
    found = configure("agent", {"ca": "~/ca.pem", "key_file": ["1:~nobody-here"]}, {}).shown()
    assert (found["ca"], found["key-file"]) == (f"{file.parent}/~/ca.pem", [f"1:{file.parent}/~nobody-here"])


@pytest.mark.parametrize("saved", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("end", ["\n", "\r\n"])
def test_files_as_editors_save_them(file: Path, saved: str, end: str) -> None:
    file.write_bytes(f"[node]{end}# Köln{end}data = 'x'{end}plaintext = true{end}".encode(saved))
    found = configure("node", {"config": str(file)}, {}).values
    assert (found["data"], found["plaintext"]) == (file.parent / "x", True)


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ('[router]\nlissen = "a:1"', "[router] has no setting lissen: is listen meant?"),
        ('[router]\ntls_cert = "a"', "is tls-cert meant?"),
        ('[router]\ndata = "a"', "[router] has no setting data: it belongs to [node]"),
        ('[routers]\nlisten = "a:1"', "there is no table [routers]: is [router] meant?"),
        ('listen = "a:1"', "put it below a line [router]"),
        ("[node]\ndatum = 1", "[node] has no setting datum: is data meant?"),
        ('[router]\nmeta-silence = "5"', "meta-silence of [router] has to be a number"),
        ("[router]\nmeta-silence = true", "has to be a number"),
        ("[router]\nmeta-silence = -1", "-1 is not a time above 0 s"),
        ('[router]\nplaintext = "yes"', "has to be true or false"),
        ('[router]\ncors-origin = "a"', "has to be a list of text in quotes"),
        ('[router]\nhttp = ["a"]', "has to be text in quotes"),
        ("[router]\nlisten = a:1", "is not valid TOML: Invalid value (at line 2, column 10)"),
        ('[router]\nlog-level = "loud"', "'loud' is none of debug, info, warning, error"),
        ('[router]\ntls-cert = ""', "tls-cert of [router] is empty: leave it out"),
    ],
)
def test_a_wrong_file_is_refused_with_the_cure(file: Path, text: str, said: str) -> None:
    file.write_text(text)
    with pytest.raises(SettingError) as refused:
        configure("router", {"config": str(file)}, {})
    assert str(refused.value).startswith(str(file))
    assert said in str(refused.value)


def test_files_that_cannot_be_read(file: Path) -> None:
    with pytest.raises(SettingError, match=r"argument --config: cannot read .*: No such file"):
        configure("node", {"config": str(file)}, {})
    file.write_text("[node]", encoding="utf-16")
    with pytest.raises(SettingError, match="save it in that encoding"):
        configure("node", {"config": str(file)}, {})


def test_a_misspelt_variable_is_refused_and_one_of_kubernetes_is_not() -> None:
    with pytest.raises(SettingError, match="HOLDFAST_NODE_ADVERTIZE: is HOLDFAST_NODE_ADVERTISE meant"):
        configure("node", {}, {"HOLDFAST_NODE_ADVERTIZE": "a:1"})
    with pytest.raises(SettingError, match="HOLDFAST_ROUTER_REDIS_URL: is HOLDFAST_REDIS_URL meant"):
        configure("router", {}, {"HOLDFAST_ROUTER_REDIS_URL": "redis://a"})
    others = ("HOLDFAST_NODE_PORT", "HOLDFAST_NODE_SERVICE_HOST", "HOLDFAST_NODE_PORT_7001_TCP_ADDR", "HOLDFAST_NODES")
    configure("node", {}, dict.fromkeys(others, "x"))


@pytest.mark.parametrize("command", ["router", "node run", "agent"])
def test_what_is_shown_can_be_used_again(command: str, file: Path) -> None:
    server = command.split(maxsplit=1)[0]
    asked = {
        "router": ["--formation", "a b/c.json", "--http", "", "--cors-origin", 'https://"', "--plaintext"],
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


def test_a_key_in_the_url_is_not_shown() -> None:
    for more in ([], ["--show-config"]):
        refused = holdfast("agent", *more, environment={**os.environ, "HOLDFAST_URL": "holdfast://hf_a_secret@host:1"})
        assert refused.returncode == 78
        assert "must not contain a key" in refused.stderr
        assert "secret" not in refused.stdout + refused.stderr


def test_the_example_of_the_page_can_be_used(file: Path) -> None:
    file.write_text(PAGE.read_text().partition("```toml\n")[2].partition("```")[0])
    found = [configure(server, {"config": str(file)}, {}) for server in ("node", "router")]
    assert [configuration.missing() for configuration in found] == [[], []]
    # A router without an authority does not reach nodes with TLS.
    assert found[0].values["tls_ca"] == found[1].values["tls_ca"] == file.parent / "tls/authority.pem"


def test_the_page_has_all_settings() -> None:
    rows = []
    for server in SERVERS:
        for setting in settings_of(server):
            rows.append(f"| `{setting.name}` | `{setting.variable_of(server)}` | {setting.help_of(server)} |")
    written = [line for line in PAGE.read_text().splitlines() if line.startswith("| `")]
    assert written == rows, "\n".join(["", *rows])
    names = [(server, setting.name) for setting in SETTINGS for server in setting.servers]
    assert len(names) == len(set(names))
