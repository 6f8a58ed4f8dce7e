"""The asyncio client, and the lock logic that it shares with the client for threads. Import from ``holdfast``
instead."""
