"""Load clients for the SDK, gRPC and HTTP. They share their method signatures, ``Grant`` and ``RequestFailed``."""
