"""The requests that make up each recipe, without lock objects, tasks or threads.

The SDK's recipes (``holdfast._client.recipes``) run these steps for Python programs, and routers run them for HTTP and
gRPC callers.
"""
