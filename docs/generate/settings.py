"""Format the servers' settings as the tables of ``docs/reference/settings.md``."""

from __future__ import annotations

from holdfast_common.servers.settings import SERVERS, settings_of


def tables() -> dict[str, str]:
    """Return a table of the settings that servers share, and a table of each server's other settings."""
    variables: dict[tuple[str, str], dict[str, str]] = {}
    for server in SERVERS:
        for setting in settings_of(server):
            variables.setdefault((setting.name, setting.help_of(server)), {})[server] = setting.variable_of(server)
    texts = dict.fromkeys(["common", *SERVERS], "| setting | variables | meaning |\n|---|---|---|\n")
    for (name, meaning), by_server in variables.items():
        section = "common" if len(by_server) > 1 else next(iter(by_server))
        names = ", ".join(f"`{variable}`" for variable in by_server.values())
        texts[section] += f"| `{name}` | {names} | {meaning} |\n"
    return {f"{section} settings": text for section, text in texts.items()}
