"""The merging of the groups' pages of jobs, with real state machines and without a network."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any
from unittest.mock import patch

import pytest

from holdfast_common.protocol.errors import Unavailable
from holdfast_common.protocol.frames import Answers, Kind, MarkKind
from holdfast_router.admin import recipes
from holdfast_router.admin.recipes import Gaps, RecipeReader
from holdfast_router.recipe_metrics import NAMED_MAX, read_recipe_gauges
from holdfast_shard.machine.handlers import recipe_reads
from tests.shard.machine.driver import Cluster


class Groups:
    """Stands in for the router's internal client. Group 3 is down."""

    def __init__(self, *names: Iterable[str]) -> None:
        self._clients = {group: Cluster().client() for group in (1, 2)}
        for group, letters in enumerate(names, start=1):
            for name in letters:
                self._clients[group].mark(name, MarkKind.WINDOW, 1)

    async def ask(self, group: int, tenant: int, kind: Kind, *, name: str, options: Any, **_: Any) -> Answers:
        if group == 3:
            raise Unavailable("no leader")
        answer = self._clients[group].look(kind, name, options=options)
        return Answers(bytes([answer.status]), [0], [0], {0: answer.detail})


@pytest.mark.parametrize("limit", [1, 3, 100])
async def test_pages_list_every_job_once_even_if_scans_are_cut_short(limit: int, monkeypatch) -> None:
    monkeypatch.setattr(recipe_reads, "SCANNED_MAX", 2)
    monkeypatch.setattr(recipes, "READS_PER_GROUP_MAX", 2)
    reader = RecipeReader(Groups("abcdefgxz", "hy"), lambda _: [1, 2])
    pages = [await reader.jobs(1, limit, charged=False)]
    while pages[-1].cursor:
        pages.append(await reader.jobs(1, limit, after=pages[-1].cursor, charged=False))
    assert "".join(job.lock.name for page in pages for job in page.jobs) == "abcdefghxyz"
    assert (pages[0].gaps.is_cut_short, pages[-1].gaps.is_cut_short) == (True, False)


async def test_failed_group_is_named_and_suppresses_the_metrics() -> None:
    reader = RecipeReader(Groups("a"), lambda _: [1, 3])
    jobs, queues = await reader.jobs(1, 10, charged=False), await reader.queues(1, 10, charged=False)
    assert [job.lock.name for job in jobs.jobs] == ["a"]
    assert jobs.gaps == queues.gaps == Gaps(missing_groups=[3])
    assert await read_recipe_gauges(reader, 1) is None


async def test_metrics_scan_the_jobs_once_if_none_is_in_trouble() -> None:
    groups = Groups(map(str, range(NAMED_MAX + 1)))
    with patch.object(groups, "ask", wraps=groups.ask) as ask:
        assert await read_recipe_gauges(RecipeReader(groups, lambda _: [1]), 1)
    assert [call.args[2] for call in ask.call_args_list].count(Kind.JOBS) == 1
