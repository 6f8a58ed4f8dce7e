"""Tests the metrics page that routers and nodes serve."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import struct

import psutil
import pytest
import uvloop
from opentelemetry.metrics import Observation
from opentelemetry.sdk.resources import Resource
from prometheus_client.parser import text_string_to_metric_families

from holdfast_common.protocol.text.addresses import split_address
from holdfast_common.servers.telemetry import metrics_server
from holdfast_common.servers.telemetry.histogram import Durations
from holdfast_common.servers.telemetry.metrics import Instruments
from tests.support.polling import until


async def test_durations_are_exported_as_histogram() -> None:
    instruments = Instruments("test", 10, lambda: ())
    durations = Durations()
    for seconds in (0.0, 0.001, 0.0011, 60.0):
        durations.add(seconds)
    instruments.histogram("took_seconds", lambda: [({"group": 7}, durations)], "How long it took")
    page = instruments.exposition().decode()
    instruments.close()
    family = next(each for each in text_string_to_metric_families(page) if each.name == "holdfast_took_seconds")
    found = {(one.name.removeprefix(family.name), one.labels.get("le")): one.value for one in family.samples}
    assert all(one.labels["group"] == "7" for one in family.samples)
    assert [found["_bucket", bound] for bound in ("0.0005", "0.001", "0.0025", "2.5", "+Inf")] == [1, 2, 3, 3, 4]
    assert (found["_count", None], found["_sum", None]) == (4, 60.0021)


async def test_labels_are_escaped_and_process_metrics_are_exported():
    text = 'a "b"\\n\n{c},ü'
    instruments = Instruments("test", 10, lambda: ())
    instruments.counter("odd.things", lambda: iter([Observation(3, {"what": text})]), "Odd")
    families = text_string_to_metric_families(instruments.exposition().decode())
    instruments.close()
    samples = {sample.name: sample for family in families for sample in family.samples}
    assert samples["holdfast_odd_things_total"][1:3] == ({"what": text}, 3)
    me = psutil.Process()
    assert samples["process_start_time_seconds"].value == pytest.approx(me.create_time(), abs=2)
    assert samples["process_resident_memory_bytes"].value == pytest.approx(me.memory_info().rss, rel=0.2)


async def test_series_that_have_ended_do_not_count_against_the_limit():
    tenants = iter(range(30))
    with contextlib.closing(Instruments("test", 10, list)) as instruments:
        instruments.counter("grants", lambda: iter([Observation(1, {"tenant": next(tenants)})]), "Grants")
        for tenant in range(30):
            assert b'holdfast_grants_total{tenant="%d"} 1.0' % tenant in instruments.exposition()


async def test_new_series_starts_at_the_export_before_it():
    tenants, starts = [], []
    with contextlib.closing(Instruments("test", 10, list)) as instruments:
        instruments.counter("grants", lambda: (Observation(1, {"tenant": each}) for each in tenants), "Grants")
        for tenant in "abc":
            tenants.append(tenant)
            (source,) = instruments.collect(Resource.get_empty()).resource_metrics
            (grants,) = (each for each in source.scope_metrics[0].metrics if each.name == "holdfast.grants")
            starts.append([point.start_time_unix_nano for point in grants.data.data_points])
    first, second, third = starts[-1]
    assert first < second < third
    assert starts[:2] == [[first], [first, second]]


async def test_instrument_that_fails_does_not_hide_the_others():
    with contextlib.closing(Instruments("test", 10, list)) as instruments:
        instruments.gauge("broken", lambda: 1 / 0, "Broken")
        instruments.gauge("working", lambda: iter([Observation(2)]), "Working")
        assert b"holdfast_working 2.0" in instruments.exposition()


@pytest.mark.usefixtures("steady_clock")
async def test_scraper_that_stops_reading_is_disconnected(monkeypatch):
    class Huge:
        async def scrape(self, accept, zero_period_s):
            asked.set()
            return "text/plain", bytes(16 << 20)

    monkeypatch.setattr(metrics_server, "REQUEST_TIMEOUT_S", 0.3)
    asked, server = asyncio.Event(), metrics_server.MetricsServer(Huge(), None)
    await server.listen("127.0.0.1", 0)
    try:
        with socket.create_connection(split_address(server.address)) as caller:
            caller.sendall(b"GET /metrics HTTP/1.1\r\n\r\n")
            async with asyncio.timeout(10):
                await asked.wait()
                while any(each.raddr == caller.getsockname() for each in psutil.Process().net_connections()):
                    await asyncio.sleep(0.05)
    finally:
        server.close()


def test_scraper_that_resets_its_connection_before_the_page_is_ready_causes_no_error():
    class Late:
        async def scrape(self, accept, zero_period_s):
            caller.close()
            await until(lambda: all(each.raddr != address for each in psutil.Process().net_connections()))
            await asyncio.sleep(0.01)  # The kernel has reset the connection, and the event loop now notices it.
            ready.set()
            return "text/plain", b""

    async def main():
        asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
        server = metrics_server.MetricsServer(Late(), None)
        await server.listen("127.0.0.1", 0)
        with contextlib.closing(server):
            caller.connect(split_address(server.address))
            caller.sendall(b"GET /metrics HTTP/1.1\r\n\r\n")
            await until(ready.is_set)

    errors, ready = [], asyncio.Event()
    with socket.socket() as caller:
        caller.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        caller.bind(("127.0.0.1", 0))
        address = caller.getsockname()
        uvloop.run(main())
    assert errors == []
