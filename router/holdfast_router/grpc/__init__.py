"""The router's gRPC interface. It translates ``holdfast.v1`` calls to ``operations`` and has no lock logic of its
own."""

from __future__ import annotations

from . import _errors_only, tls13_only  # noqa: F401 - must be imported before grpc
from .server import GrpcServer

__all__ = ["GrpcServer"]
