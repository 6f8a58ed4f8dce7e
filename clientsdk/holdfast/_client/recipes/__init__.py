"""Everyday coordination on top of locks (``docs/guide/recipes.md``). Programs get the recipes from their client.

Each recipe is written once, as coroutines that take time, random numbers and waiters from their link. So asyncio,
threads, the test kit and the simulator all run the same code.
"""
