"""Restricts gRPC to TLS 1.3 when imported. grpcio has no option for this.

Import this module before grpc, which reads the environment variable only once. The variable does not affect TLS 1.3.
For TLS 1.2 it allows only a cipher suite that needs a pre-shared key. No such key exists, so every TLS 1.2 handshake
fails.
"""

from __future__ import annotations

import os

os.environ["GRPC_SSL_CIPHER_SUITES"] = "ECDHE-PSK-AES128-CBC-SHA"
