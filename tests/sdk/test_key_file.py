"""A client that reconnects while its key file is unusable. Rotations are in ``tests/agent/test_key_files.py``."""

import pytest

import holdfast
from tests.sdk.service import KEY

UNKNOWN = f"hf_{'a' * 12}_{'b' * 43}"


@pytest.mark.parametrize("text", [None, "", UNKNOWN[:20], UNKNOWN, "\0\0"], ids=ascii)
async def test_client_reconnects_with_its_previous_key_while_the_file_is_unusable(service, tmp_path, monkeypatch, text):
    file = tmp_path / "key"
    file.write_text(KEY)
    monkeypatch.delenv("HOLDFAST_API_KEY", raising=False)
    monkeypatch.setenv("HOLDFAST_API_KEY_FILE", str(file))
    async with holdfast.connect(service.url) as client, client.lock("a") as lock:
        file.unlink()
        if text is not None:
            file.write_text(text)
        service.cut()
        await lock.renew()
        assert lock.held
