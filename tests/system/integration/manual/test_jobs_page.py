"""The schedulers of docs/guide/jobs.md fire at the job's scheduled times, and two hosts run the job once.

tests/system/languages/test_java.py runs the example for Spring.
"""

import re
import shlex
import subprocess
import sys
from datetime import UTC, datetime
from itertools import islice
from pathlib import Path
from zoneinfo import ZoneInfo

import pytest
from cronsim import CronSim

from holdfast.testing import fresh_tenant
from tests.support.optional import needs
from tests.system.integration.examples import blocks

pytestmark = pytest.mark.long

PAGE = (Path(__file__).parents[4] / "docs" / "guide" / "jobs.md").read_text()
JOB, APSCHEDULER, CELERY = blocks(PAGE, "python")
(CRONTAB,) = blocks(PAGE, "text")
TIMER, SERVICE = blocks(PAGE, "ini")

START = datetime(2027, 3, 24, 12, tzinfo=UTC)  # The following runs span a weekend on which summer time starts.
RUNS = 7

# Each program prints its scheduler's next times, and then makes the scheduler fire without waiting for them.
FIRE_APSCHEDULER = """
from threading import Thread
from apscheduler.events import EVENT_JOB_ERROR, EVENT_JOB_EXECUTED

(job,) = scheduler.get_jobs()
for _ in range(RUNS):
    time = job.trigger.get_next_fire_time(None, time + timedelta(seconds=1))
    print(int(time.timestamp()))
job.modify(next_run_time=datetime.now(UTC), misfire_grace_time=None)
# After a quick job, the scheduler calls the listener itself, while it still needs its store.
stopper = Thread(target=scheduler.shutdown, args=[False])
scheduler.add_listener(lambda event: stopper.start(), EVENT_JOB_EXECUTED | EVENT_JOB_ERROR)
scheduler.start()
"""
FIRE_CELERY = """
from celery.beat import Scheduler

app.conf.update(task_always_eager=True, task_eager_propagates=True, broker_url="memory://", result_expires=None)
app.finalize()
beat = Scheduler(app)
(entry,) = beat.schedule.values()
entry.schedule.nowfun = lambda: time.astimezone(app.timezone)
last, runs = entry.schedule.now(), 0
while runs < RUNS:
    time += timedelta(minutes=30)
    if entry.schedule.is_due(last).is_due:
        last, runs = entry.schedule.now(), runs + 1
        print(int(time.timestamp()))
beat.apply_entry(entry)
"""


def scheduled_times(example):
    """Return the Unix times after ``START`` of the schedule that an example gives to Holdfast."""
    schedule, zone = re.search(r"""schedule[= ]["'](.*?)["'],? (?:--)?timezone[= ]"?([\w/]+)""", example).groups()
    return [int(time.timestamp()) for time in islice(CronSim(schedule, START.astimezone(ZoneInfo(zone))), RUNS)]


def output_of(command, environment):
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


@pytest.fixture
def installed(tmp_path):
    """Return a function that points an example to this machine's programs."""
    bill = tmp_path / "bill"
    bill.write_text("#!/bin/sh\necho billed\n")
    bill.chmod(0o755)
    programs = str(Path(sys.executable).parent)
    return lambda example: example.replace("/opt/holdfast/bin", programs).replace("/usr/local/bin/bill", str(bill))


@pytest.fixture
def variables(service, tmp_path):
    """Yield the variables of the page's crontab, with the values of a new tenant."""
    with fresh_tenant(service) as tenant:
        (tmp_path / "key").write_text(tenant.api_key)
        values = {"HOLDFAST_URL": service.url, "HOLDFAST_API_KEY_FILE": str(tmp_path / "key")}
        yield {name: values[name] for name in re.findall(r"^(\w+)=", CRONTAB, re.MULTILINE)}


def test_crontab_line_runs_once_on_two_hosts(installed, variables):
    *fields, command = CRONTAB.splitlines()[-1].split(maxsplit=5)
    assert f"--schedule '{' '.join(fields)}'" in command
    assert "%" not in command  # cron would end the command there.
    assert [output_of(["/bin/sh", "-c", installed(command)], variables) for _ in range(2)] == ["billed\n", ""]


@needs("systemd-analyze")
def test_systemd_timer_fires_on_schedule_and_runs_once_on_two_hosts(installed, variables, tmp_path):
    units = {tmp_path / unit.split()[1]: installed(unit) for unit in (TIMER, SERVICE)}
    for path, unit in units.items():
        path.write_text(unit)
    assert output_of(["systemd-analyze", "verify", *units], None) == ""

    assert "\nAccuracySec=1s\n" in TIMER
    calendar = re.search("OnCalendar=(.*)", TIMER)[1]
    options = [f"--base-time=@{START.timestamp():.0f}", f"--iterations={RUNS}"]
    shown = output_of(["systemd-analyze", "calendar", *options, calendar], {"TZ": "UTC"})
    times = [datetime.fromisoformat(f"{time}Z").timestamp() for time in re.findall(r"(\S+ \S+) UTC", shown)]
    assert times == scheduled_times(SERVICE)

    command = shlex.split(re.search("ExecStart=(.*)", installed(SERVICE))[1])
    assert [output_of(command, variables) for _ in range(2)] == ["billed\n", ""]


@pytest.mark.parametrize(
    "example",
    [APSCHEDULER.replace("scheduler.start()\n", FIRE_APSCHEDULER), CELERY + FIRE_CELERY],
    ids=["apscheduler", "celery"],
)
def test_python_scheduler_fires_on_schedule_and_runs_once_on_two_hosts(example, variables):
    setup = f"from datetime import UTC, datetime, timedelta\nRUNS, time = {RUNS}, datetime.fromisoformat('{START}')\n"
    first, second = (output_of([sys.executable, "-c", setup + JOB + example], variables).split() for _ in range(2))
    times = [str(time) for time in scheduled_times(JOB)]
    assert (first, second) == ([*times, "billed"], times)
