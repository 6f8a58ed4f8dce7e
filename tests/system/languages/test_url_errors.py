"""An error about ``HOLDFAST_HTTP_URL`` says which entry is wrong and why, and shows no part of the value."""

from __future__ import annotations

import re

import pytest

from .workers import NEEDS_ALL_LANGUAGES, error_of, for_each

pytestmark = [pytest.mark.long, NEEDS_ALL_LANGUAGES]

THIRD_ENTRIES = {
    "empty": "",
    "no scheme": "{host}",
    "another scheme": "holdfast://hunter2@{host}",
    "another separator": "{url}/hunter2;{url}",
    "bad port": "http://127.0.0.1:hunter2",
}


def message_of(client, cluster, value):
    """Return the lines that name the variable, without a stack trace."""
    host = cluster.http_url.removeprefix("http://")
    output = error_of(client, cluster, value and value.format(url=cluster.http_url, host=host, key=cluster.api_key))
    for secret in (cluster.api_key[-20:], "hunter2", host):
        assert secret not in output, f"the error shows a part of the value: {output}"
    lines = [line for line in output.splitlines() if "HOLDFAST_HTTP_URL" in line]
    assert lines, f"the error does not name the variable: {output}"
    return "\n".join(lines)


def test_error_names_the_position_of_the_wrong_entry_and_its_fault(languages, cluster):
    def scenario(client):
        messages = {
            fault: message_of(client, cluster, f"{{url}},{{url}},{entry},{{url}}")
            for fault, entry in THIRD_ENTRIES.items()
        }
        for fault, message in messages.items():
            assert re.search(r"\b(3|third)\b", message), f"{fault}: no position in {message}"
        assert len(set(messages.values())) == len(messages), f"two faults have the same message: {messages}"
        assert "empty" in messages["empty"]
        assert "HTTP port" in messages["another scheme"]
        assert "comma" in messages["another separator"]
        assert "port" in messages["bad port"]

    for_each(languages, scenario)


@pytest.mark.parametrize(
    ("value", "cause"),
    [
        (None, "not set"),
        ('["{url}","{url}"]', "JSON|bracket"),
        ("{url},{key}", r"\b(2|second)\b"),
        (" , ", "empty|not set"),
    ],
    ids=["not set", "JSON list", "pasted key", "only a comma"],
)
def test_error_names_the_cause(languages, cluster, value, cause):
    def scenario(client):
        message = message_of(client, cluster, value)
        assert re.search(cause, message), message

    for_each(languages, scenario)
