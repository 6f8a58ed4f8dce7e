"""The page of a service with several processes."""

import asyncio
import subprocess

import pytest
from opentelemetry.metrics import Observation
from prometheus_client.openmetrics.parser import text_string_to_metric_families as parse_openmetrics
from prometheus_client.parser import text_string_to_metric_families as parse_text

from holdfast_common.servers.telemetry.histogram import Durations
from holdfast_common.servers.telemetry.metrics import Instruments, observe_value
from holdfast_common.servers.telemetry.pages import merge_pages
from tests.support.optional import needs

AWKWARD = 'a\n# HELP x y\n# EOF\nholdfast_acquires_total{ "b" \\'


def page_of(process: int, *, openmetrics: bool = False) -> str:
    instruments = Instruments("test", 100, list)
    durations = Durations()
    durations.add(0.01 * process)
    instruments.counter("acquires", lambda: iter([Observation(process, {"tenant": AWKWARD})]), "Acquires")
    instruments.gauge(f"only_on_{process}", observe_value(lambda: process), "A family of one process")
    instruments.histogram("wait_seconds", lambda: [({"tenant": "shop"}, durations)], "Waits")
    instruments.histogram("unused_seconds", list, "A family without samples")
    try:
        return instruments.exposition(openmetrics=openmetrics).decode()
    finally:
        instruments.close()


@pytest.mark.parametrize("openmetrics", [False, True])
async def test_merged_page_has_each_family_once_and_each_sample_with_its_process(openmetrics: bool) -> None:
    parse = parse_openmetrics if openmetrics else parse_text
    pages = {process: page_of(process, openmetrics=openmetrics) for process in (1, 3)}

    families = list(parse(merge_pages({**pages, 2: None})))

    assert len({family.name for family in families}) == len(families)
    expected = [("holdfast_process_up", {"process": str(process)}, float(process != 2)) for process in (1, 2, 3)]
    expected += [
        (sample.name, {"process": str(process), **sample.labels}, sample.value)
        for process, page in pages.items()
        for family in parse(page)
        for sample in family.samples
    ]
    merged = [(sample.name, sample.labels, sample.value) for family in families for sample in family.samples]
    assert len(merged) == len(expected)
    assert [sample for sample in expected if sample not in merged] == []


def test_page_without_any_running_process_shows_that_all_are_down() -> None:
    (family,) = parse_text(merge_pages({1: None, 2: None}))

    assert [(sample.labels, sample.value) for sample in family.samples] == [({"process": p}, 0) for p in "12"]


@needs("promtool")
async def test_promtool_accepts_merged_page() -> None:
    page = merge_pages({1: page_of(1), 2: None, 3: page_of(3)})

    command = ["promtool", "check", "metrics"]
    result = await asyncio.to_thread(subprocess.run, command, input=page, capture_output=True, text=True, check=False)

    assert (result.returncode, result.stderr) == (0, "")
