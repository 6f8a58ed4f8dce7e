"""A program that exits while the SDK starts a thread. Python before 3.11.6 crashes if that thread runs too late."""

import asyncio
import sys

import pytest

from tests.sdk.service import KEY

pytestmark = pytest.mark.suite("test-integration")

PROGRAM = """
import _thread, atexit, sys, threading, time

atexit.register(print, "exit")  # This runs after the SDK's exit handlers.
import holdfast.sync

def run_late(function, arguments):
    time.sleep(0.1)
    print("thread")
    function(*arguments)

client = holdfast.sync.connect(*sys.argv[1:], timeout=20)
start_helper = _thread.start_new_thread
{fault}
del client
"""
LATE_HELPER = "_thread.start_new_thread = lambda *arguments: start_helper(run_late, arguments)"
SLOW_HELPER = "threading.get_native_id = lambda get=threading.get_native_id: run_late(int, ()) or get()"
KILLED_HELPER = "_thread.start_new_thread = lambda *_: None"
SHOW_WAIT = "time.sleep = lambda _: print('wait') or sys.exit()"


async def first_word(service, fault):
    program, pipe = PROGRAM.format(fault=fault), asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(sys.executable, "-c", program, service.url, KEY, stdout=pipe)
    try:
        output, _ = await asyncio.wait_for(process.communicate(), 40)
    finally:
        if process.returncode is None:
            process.kill()
    assert process.returncode == 0
    return output.split()[0]


@pytest.mark.skipif(sys.version_info >= (3, 11, 6), reason="this Python needs no wait")
@pytest.mark.parametrize("fault", [LATE_HELPER, SLOW_HELPER], ids=["late", "slow"])
async def test_exit_waits_for_the_thread_that_closes_a_dropped_client(service, fault):
    assert (await first_word(service, fault)).startswith(b"thread")


async def test_exit_does_not_wait_for_a_thread_that_was_killed(service):
    assert await first_word(service, f"{KILLED_HELPER}; {SHOW_WAIT}") == b"exit"
