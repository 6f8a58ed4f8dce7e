"""The merging of the groups' pages of jobs, with real state machines and without a network."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any
from unittest.mock import patch

import pytest

from holdfast_common.protocol.errors import Unavailable
from holdfast_common.protocol.frames import Answers, Kind, MarkKind
from holdfast_common.protocol.recipes import UNCOUNTED
from holdfast_router.admin import recipes
from holdfast_router.admin.recipes import Gaps, RecipeReader
from holdfast_router.recipe_metrics import NAMED_MAX, read_recipe_gauges
from holdfast_shard.machine.handlers import inspection, recipe_reads
from tests.shard.machine.driver import Cluster


class Groups:
    """Stands in for the router's internal client. Group 3 is down."""

    def __init__(self, *names: Iterable[str]) -> None:
        self._clients = {group: Cluster().client() for group in (1, 2)}
        for group, letters in enumerate(names, start=1):
            for name in letters:
                self._clients[group].mark(name, MarkKind.WINDOW, 1)

    async def ask(
        self, group: int, tenant: int, kind: Kind, *, name: str, options: Any, tokens: Sequence[int] = (0,), **_: Any
    ) -> Answers:
        if group == 3:
            raise Unavailable("no leader")
        answer = self._clients[group].look(kind, name, token=tokens[0], options=options)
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


@pytest.mark.parametrize("limit", [1, 3, 11])
@pytest.mark.parametrize("flag", [UNCOUNTED, 0], ids=["current", "group that counts anyway"])
async def test_pages_without_counts_list_every_job_once(limit: int, flag: int, monkeypatch) -> None:
    monkeypatch.setattr(recipes, "UNCOUNTED", flag)
    reader = RecipeReader(Groups("abcdefgxz", "hy"), lambda _: [1, 2])
    pages = [await reader.jobs(1, limit, counts=False, charged=False)]
    while pages[-1].cursor:
        pages.append(await reader.jobs(1, limit, after=pages[-1].cursor, counts=False, charged=False))
    assert "".join(job.lock.name for page in pages for job in page.jobs) == "abcdefghxyz"
    assert all(page.jobs for page in pages)


async def test_page_without_counts_reads_only_one_more_job() -> None:
    page = await RecipeReader(Groups("abcdefg"), lambda _: [1]).jobs(1, 2, counts=False, charged=False)
    assert (len(page.jobs), sum(page.outcomes.values())) == (2, 3)


async def test_largest_page_of_one_group_has_a_cursor(monkeypatch) -> None:
    monkeypatch.setattr(inspection, "LIST_PAGE_MAX", 3)
    page = await RecipeReader(Groups("abcde"), lambda _: [1]).jobs(1, 3, counts=False, charged=False)
    assert (len(page.jobs), page.cursor) == (3, "c")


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
