"""Go, Java and JavaScript refuse schedules and periods that would lose runs, and their errors show what to write."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest

from tests.support.optional import needs

from .programs import NEEDS
from .test_recipes import HOUR_MS, TTL_MS, YEAR_MS

pytestmark = pytest.mark.long

DAY_MS = 24 * HOUR_MS
LINES = {
    "go": ('Timezone: "UTC"', 'Schedule: "@monthly"'),
    "java": ('every(period, ZoneId.of("UTC"))', 'cron("@monthly", zone)'),
    "javascript": ('"timezone": "UTC"', '"schedule": "@monthly"'),
}


def in_languages(*languages):
    return pytest.mark.parametrize("language", [pytest.param(each, marks=needs(*NEEDS[each])) for each in languages])


@pytest.fixture
def once(start_in, language, name):
    def once(*, every_ms=0, schedule="", timezone="UTC"):
        return start_in(language, "once", name, every_ms, schedule, timezone, "false", TTL_MS, 0)

    return once


def error_of(program):
    line = program.said()
    assert line.startswith("error "), line
    return program.said() if line == "error invalid-argument" else line


@in_languages(*LINES)
def test_long_period_without_a_zone_gets_the_line_that_keeps_its_windows(once, language):
    assert LINES[language][0] in error_of(once(every_ms=HOUR_MS + 1, timezone=""))
    assert int(once(every_ms=YEAR_MS).said().split()[2]) % YEAR_MS == 0


@in_languages(*LINES)
def test_period_of_a_month_gets_the_monthly_schedule(once, language):
    assert LINES[language][1] in error_of(once(every_ms=30 * DAY_MS, timezone=""))
    assert LINES[language][1] in error_of(once(every_ms=365 * DAY_MS // 12))
    assert LINES[language][1] in error_of(once(every_ms=31 * DAY_MS))
    assert once(schedule="@monthly").said().startswith("running ")


@in_languages(*LINES)
def test_advice_of_the_router_reaches_the_caller_whole(once):
    assert '"0 0 6 * * mon#1"' in error_of(once(schedule="0 0 6 1-7 * MON"))
    assert '"timezone": "Europe/Berlin"' in error_of(once(schedule="CRON_TZ=Europe/Berlin 0 0 6 * 1 mon"))


@in_languages(*LINES)
def test_last_weekday_of_a_month_is_accepted_with_any_year(once):
    assert weekday_of(once(schedule="0 0 6 ? * friL *")) == "Fri"


@in_languages("go", "javascript")
def test_weekday_has_the_number_that_it_has_in_cron(once):
    assert weekday_of(once(schedule="0 6 * * 1")) == "Mon"


def weekday_of(program):
    return datetime.fromtimestamp(int(program.said().split()[2]) / 1000, UTC).strftime("%a")


@in_languages("go")
def test_local_zone_of_go_gets_advice_for_go(once):
    assert "time.Local does not know its name" in error_of(once(schedule="@daily", timezone="Local"))
