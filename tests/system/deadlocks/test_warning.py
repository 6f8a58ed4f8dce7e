"""A program without logging is told why it hangs."""

import os
import select
import subprocess
import sys

THREAD = """
import holdfast.sync
client = holdfast.sync.connect(timeout=30)
with client.lock("twice/thread"), client.lock("twice/thread"):
    pass
"""
TASK = """
import asyncio, holdfast
async def main():
    async with holdfast.connect(timeout=30) as client, client.lock("twice/task"), client.lock("twice/task"):
        pass
asyncio.run(main())
"""
LOGGING = "import logging; logging.basicConfig(format='logged %(message)s')" + THREAD.replace("thread", "logged")
RAISING = """
import contextlib, sys, holdfast.sync
with holdfast.sync.connect(timeout=30, on_deadlock="raise") as client:
    with contextlib.suppress(holdfast.Deadlock), client.lock("twice/raised"), client.lock("twice/raised"):
        pass
print("handled", file=sys.stderr)
"""


def test_nested_blocks_on_one_name_print_a_warning_unless_the_program_handles_it(service):
    environment = {**os.environ, **service.environment}
    processes = [
        subprocess.Popen([sys.executable, "-c", program], env=environment, stderr=subprocess.PIPE, text=True)
        for program in (THREAD, TASK, LOGGING, RAISING)
    ]
    try:
        thread, task, logged, raised = (
            each.stderr.readline() if select.select([each.stderr], [], [], 60)[0] else "" for each in processes
        )
    finally:
        for process in processes:
            process.kill()
            process.communicate()

    assert thread.startswith("deadlock ")
    assert "waits for 'twice/thread'; to nest blocks on one name, create both locks with reentrant=True" in thread
    assert "waits for 'twice/task'; to nest" in task
    assert logged.startswith("logged deadlock ")
    assert raised == "handled\n"
