"""Compatibility with earlier releases: their logs, data directories, servers and SDKs keep working."""
