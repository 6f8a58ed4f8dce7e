"""A program that exits while the SDK starts a thread. Python before 3.11.6 crashes if that thread runs too late."""

import asyncio
import sys

from tests.sdk.service import KEY

PROGRAM = """
import _thread, atexit, sys, time

atexit.register(print, "exit")  # This runs after the SDK's exit handlers.
import holdfast.sync

def run_late(function, arguments):
    time.sleep(0.1)
    print("thread")
    function(*arguments)

client = holdfast.sync.connect(*sys.argv[1:], timeout=20)
start = _thread.start_new_thread
_thread.start_new_thread = lambda *arguments: start(run_late, arguments)
del client
"""


async def test_exit_waits_for_the_thread_that_closes_a_dropped_client(service):
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(sys.executable, "-c", PROGRAM, service.url, KEY, stdout=pipe)
    try:
        output, _ = await asyncio.wait_for(process.communicate(), 40)
    finally:
        if process.returncode is None:
            process.kill()
    assert (output.split()[0], process.returncode) == (b"thread", 0)
