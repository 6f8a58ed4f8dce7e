"""The SDK's logic, without I/O. It takes time and messages as input, and produces messages, timer requests and results.

The asyncio client, the blocking client and the simulator drive the same code.
"""
