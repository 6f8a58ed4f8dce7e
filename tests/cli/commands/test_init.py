"""Tests the console address that ``holdfast init`` prints. ``tests/system/integration/cluster`` has the rest."""

import pytest

from holdfast_cli.commands.init import _console_url


@pytest.mark.parametrize(
    ("router", "is_secure", "url"),
    [
        ("", True, "https://node.example:8421/console"),
        ('listen = "[::]:9000"', False, "http://node.example:9001/console"),
        ('http = "[::1]:80"\nplaintext = true', True, "http://[::1]:80/console"),
        ('http = ""', False, ""),
        ('listen = "no port"', False, ""),
    ],
)
def test_console_address_follows_the_router_settings(tmp_path, router, is_secure, url):
    (tmp_path / "holdfast.toml").write_text(f"[router]\n{router}")
    assert _console_url(str(tmp_path / "holdfast.toml"), "node.example", is_secure=is_secure) == url
