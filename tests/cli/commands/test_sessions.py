"""Tests ``holdfast sessions end``: the short ids that the console shows, and the choice of the key."""

from contextlib import nullcontext
from unittest.mock import AsyncMock

import pytest

from holdfast_cli.program import run_program
from holdfast_common.protocol.admin.requests import SessionDetail
from tests.support.tenants import OPERATOR_KEY, TENANT_KEY

IDS = ["a" * 32, "b" * 32, "b" * 8 + "c" * 24]


@pytest.mark.parametrize(
    ("typed", "code", "ended"), [("a" * 8, 0, IDS[:1]), ("b" * 8, 64, []), ("b" * 9, 0, IDS[1:2]), ("c" * 8, 1, [])]
)
def test_short_id_ends_a_session_only_if_it_is_unique(typed, code, ended, monkeypatch):
    async def sessions(tenant):
        for group in (1, 2):
            for each in IDS:
                yield SessionDetail(each, group, 1000, 1000, 1, 0, "")

    admin = AsyncMock(sessions=sessions)
    monkeypatch.setattr("holdfast.admin.connect", lambda *_: nullcontext(admin))
    monkeypatch.setenv("HOLDFAST_URL", "holdfast://127.0.0.1:1")
    monkeypatch.setenv("HOLDFAST_API_KEY", TENANT_KEY)
    assert run_program(["sessions", "end", typed]) == code
    assert [call.args[0] for call in admin.end_session.await_args_list] == ended


@pytest.mark.parametrize(
    ("options", "key"), [([], TENANT_KEY), (["--tenant", "shop"], OPERATOR_KEY)], ids=["own", "named"]
)
def test_operator_key_is_used_only_for_a_named_tenant(options, key, monkeypatch):
    keys = []
    monkeypatch.setattr("holdfast.admin.connect", lambda _, key: keys.append(key) or nullcontext(AsyncMock()))
    monkeypatch.setenv("HOLDFAST_URL", "holdfast://127.0.0.1:1")
    monkeypatch.setenv("HOLDFAST_API_KEY", TENANT_KEY)
    monkeypatch.setenv("HOLDFAST_OPERATOR_KEY", OPERATOR_KEY)
    assert (run_program(["sessions", "end", IDS[0], *options]), keys) == (0, [key])
