"""The examples of docs/guide/moving.md exclude old programs, run migrations once, and let a standby take over."""

import os
import shlex
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress

import pytest
import redis

import holdfast.sync
from tests.support.polling import wait_until
from tests.support.postgresql_server import PostgreSQLServer, Session, await_that_one_waits, needs_postgresql
from tests.support.redis_server import RedisServer, needs_redis
from tests.system.integration.examples import ROOT, blocks

pytestmark = pytest.mark.long

PAGE = (ROOT / "docs" / "guide" / "moving.md").read_text()
REDIS, ADVISORY, SEMAPHORES = blocks(PAGE, "python")
DJANGO, ALEMBIC, BEAT = "".join(blocks(PAGE, "sh")).splitlines()

DJANGO_PROJECT = {
    "manage.py": """
from django.conf import settings
from django.core.management import execute_from_command_line

database = {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}
settings.configure(INSTALLED_APPS=["django.contrib.contenttypes"], DATABASES={"default": database})
execute_from_command_line()
"""
}
ALEMBIC_PROJECT = {
    "alembic.ini": "[alembic]\nscript_location = .\n",
    "env.py": """
from alembic import context
from sqlalchemy import create_engine

with create_engine("sqlite:///shop.db").begin() as connection:
    context.configure(connection)
    context.run_migrations()
""",
    "versions/first.py": """
revision, down_revision = "first", None

def upgrade():
    print("Applying first")
""",
}
CELERY_APP = """
from celery import Celery, signals

app = Celery(broker="memory://")

@signals.beat_init.connect
def record_start(**_):
    with open("starts", "a") as starts:
        starts.write("started\\n")
"""


@pytest.fixture
def cleanup():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def observer(service):
    with holdfast.sync.connect(service.url, service.api_key) as client:
        yield client


@pytest.fixture
def start(settings, tmp_path, cleanup):
    """Return a function that starts a program in the test's folder."""

    def kill(process):
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)

    def start(*command, **variables):
        process = subprocess.Popen(
            command, cwd=tmp_path, env=settings | variables, stdout=subprocess.PIPE, text=True, start_new_session=True
        )
        cleanup.enter_context(process)
        cleanup.callback(kill, process)
        return process

    return start


def output_of(process):
    output, _ = process.communicate(timeout=50)
    assert process.returncode == 0
    return output


@needs_redis
def test_program_with_both_locks_waits_for_holder_of_redis_lock(start, observer, cleanup, tmp_path):
    server = RedisServer(tmp_path)
    cleanup.callback(server.kill)
    old = cleanup.enter_context(redis.Redis.from_url(server.url))
    with old.lock("orders/7"):
        program = start(sys.executable, "-c", REDIS, REDIS_URL=server.url)
        wait_until(lambda: old.info("commandstats")["cmdstat_set"]["calls"] > 2, "a refused attempt", 30)
        assert observer.get("orders/7").held
    assert output_of(program) == "working on order 7\n"


@needs_postgresql
def test_program_with_both_locks_waits_for_holder_of_advisory_lock(start, observer, cleanup):
    server = PostgreSQLServer()
    cleanup.callback(server.stop)
    sql = Session(server.url)
    cleanup.callback(sql.close)
    sql("SELECT pg_advisory_lock(7)")
    program = start(sys.executable, "-c", ADVISORY, **server.environment)
    await_that_one_waits(sql)
    assert observer.get("accounts/7").held
    assert program.poll() is None
    sql("SELECT pg_advisory_unlock(7)")
    assert output_of(program) == "sending the statement of account 7\n"


@pytest.mark.parametrize(
    ("command", "project"), [(DJANGO, DJANGO_PROJECT), (ALEMBIC, ALEMBIC_PROJECT)], ids=["django", "alembic"]
)
def test_only_one_of_two_instances_migrates(start, observer, tmp_path, command, project):
    for name, text in project.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    with observer.lock("migrations"):
        instances = [start(*shlex.split(command)) for _ in range(2)]
        wait_until(lambda: observer.get("migrations").waiters == 2, "both instances", 30)
    assert sorted("Applying" in output_of(instance) for instance in instances) == [False, True]


def test_standby_starts_beat_when_first_host_stops(start, observer, tmp_path):
    (tmp_path / "shop.py").write_text(CELERY_APP)
    starts = tmp_path / "starts"
    starts.touch()
    first = start(*shlex.split(BEAT))
    wait_until(starts.read_text, "the first beat", 30)
    standby = start(*shlex.split(BEAT))
    wait_until(lambda: observer.get("beat").waiters == 1, "the standby", 30)
    assert starts.read_text() == "started\n"
    first.terminate()
    wait_until(lambda: starts.read_text() == "started\n" * 2, "the second beat", 30)
    standby.terminate()
    standby.wait(30)


def test_semaphore_refuses_another_capacity_until_it_is_idle(observer):
    with observer.semaphore("imports", 4), pytest.raises(holdfast.CapacityMismatch):
        observer.semaphore("imports", 6, wait=10).acquire()
    with observer.semaphore("imports", 6), pytest.raises(holdfast.CapacityMismatch):
        observer.semaphore("imports", 4, wait=10).acquire()


@pytest.mark.parametrize(
    "callers", [["before"] * 4, ["before"] * 2 + ["after"] * 3, ["after"] * 6], ids=["before", "during", "after"]
)
def test_old_and_new_permits_fill_one_semaphore(observer, callers):
    with ExitStack() as held:
        for caller in callers:
            names = {"client": observer}
            exec(SEMAPHORES, names)
            held.enter_context(names[caller])
        with pytest.raises(holdfast.LockTimeout):
            observer.semaphore("exports", 60, wait=0).acquire()
