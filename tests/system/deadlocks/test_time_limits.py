"""Tests that an exception which a time limit raises in a waiting thread, as Dramatiq's does, ends the wait."""

import ctypes
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

import holdfast.sync
from tests.support.polling import wait_until

pytestmark = pytest.mark.long


class TimeLimit(BaseException):
    pass


class Job(threading.Thread):
    def __init__(self, work):
        super().__init__(daemon=True)
        self._work, self.has_ended_by_limit = work, False
        self.start()

    def run(self):
        try:
            self._work()
        except TimeLimit:
            self.has_ended_by_limit = True

    def end(self):
        ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(self.ident), ctypes.py_object(TimeLimit))


@pytest.mark.parametrize("way", ["first", "agent"])
def test_time_limit_ends_every_kind_of_wait_and_harms_no_other_thread(service, urls, way):
    name = f"limits/{way}"
    with (
        holdfast.sync.connect(service.url, service.api_key, timeout=30) as other,
        holdfast.sync.connect(urls[way], service.api_key, timeout=30) as client,
        client.session(ttl=60) as session,
        client.lock(f"{name}/kept", ttl=60) as kept,
    ):
        busy = other.lock(name, ttl=60).acquire()
        waits = [
            partial(list, client.watch(f"{name}/quiet")),
            client.lock(name).acquire,
            session.lock(name).acquire,
            client.lock_all([f"{name}/free", name]).acquire,
            client.election(name).campaign(handle_sigterm=False).acquire,
            kept.lost.wait,
            session.lost.wait,
        ]
        jobs = [Job(wait) for wait in waits]
        wait_until(lambda: other.get(name).waiters == 4, "the jobs to wait")

        for job in jobs:
            job.end()

        wait_until(lambda: all(job.has_ended_by_limit for job in jobs), "the jobs to end")
        wait_until(lambda: not other.get(name).waiters, "the jobs to leave the queue")
        busy.release()
        wait_until(lambda: [each.name for each in other.list(name) if each.held] == [kept.name], "the releases")
        assert kept.held
        assert not session.lost.wait(0)


def test_time_limit_of_a_waiting_thread_does_not_break_a_busy_client(service):
    with (
        holdfast.sync.connect(service.url, service.api_key, timeout=30) as client,
        client.lock("limits/busy", ttl=60) as kept,
        ThreadPoolExecutor(1) as pool,
    ):

        def read_until(is_over):
            while not is_over.wait(0.0005):
                client.get("limits/any")

        is_over = threading.Event()
        traffic = pool.submit(read_until, is_over)
        try:
            for _ in range(4):
                job = Job(client.lock("limits/busy").acquire)
                wait_until(lambda: client.get("limits/busy").waiters, "the job to wait")
                job.end()
                wait_until(lambda: not client.get("limits/busy").waiters, "the job to leave the queue")
        finally:
            is_over.set()

        traffic.result()
        assert kept.held
