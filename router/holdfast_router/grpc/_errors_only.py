"""Restricts grpcio's own log to errors when imported before grpc.

Otherwise any peer can cause a line with each failed TLS handshake, which is not JSON and names no address.
"""

from __future__ import annotations

import os

os.environ.setdefault("GRPC_VERBOSITY", "ERROR")
