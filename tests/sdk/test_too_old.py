"""The errors of clients whose router is too old."""

from __future__ import annotations

import msgspec
import pytest

import holdfast
import holdfast.admin
from holdfast_common.protocol.frames import encode
from holdfast_common.protocol.messages import Welcome
from tests.sdk.service import KEY


@pytest.mark.parametrize("connect", [holdfast.connect, holdfast.admin.connect])
async def test_router_that_is_too_old_is_refused(service, monkeypatch, connect):
    def encode_as_in_0_7(message):
        return encode(msgspec.structs.astuple(message)[:18] if isinstance(message, Welcome) else message)

    monkeypatch.setattr("tests.sdk.service.encode", encode_as_in_0_7)
    with pytest.raises(holdfast.VersionMismatch, match=r"the router is too old .*: upgrade the servers first"):
        await connect(service.url, KEY)
