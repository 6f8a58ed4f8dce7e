"""Common coordination patterns built on locks (``docs/guide/recipes.md``). Programs create them through their client.

Each recipe is written once, as coroutines that take time, random numbers and waiters from their transport. So asyncio,
threads, the test kit and the simulator all run the same code.
"""
