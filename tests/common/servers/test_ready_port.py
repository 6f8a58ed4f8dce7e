"""Tests of what the port of ``--ready`` sends to a proxy's check and to a probe that only connects."""

from __future__ import annotations

import asyncio
import socket
import struct
from contextlib import closing

import pytest

from holdfast_common.protocol.text.addresses import split_address
from holdfast_common.servers.ready_port import ReadyPort
from tests.support.polling import until
from tests.support.ports import free_ports, is_open


@pytest.fixture
async def address():
    async def why_unready():
        return ""

    with closing(ReadyPort(lambda: "", why_unready)) as port:
        address = split_address(await port.start(f"127.0.0.1:{free_ports(1)[0]}"))
        await until(lambda: is_open(address[1]))
        yield address


async def receive_all(address):
    reader, writer = await asyncio.open_connection(*address)
    with closing(writer):
        return await reader.read()


async def test_ready_port_sends_one_word_and_closes(address):
    assert await receive_all(address) == b"ready\n"


async def test_probe_that_resets_its_connection_is_not_logged(address, caplog):
    """Kubernetes ends a TCP probe in this way."""
    for _ in range(10):
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            probe.connect(address)
    await receive_all(address)
    assert not caplog.records
