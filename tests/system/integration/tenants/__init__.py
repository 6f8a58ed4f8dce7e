"""Tenants with their keys, quotas and usage."""
