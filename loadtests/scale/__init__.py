"""Measure how the costs of a local cluster grow with waiters, sessions, expiring leases, held locks and groups.

``make extent`` runs all measurements, and ``python -m loadtests.scale waiters`` runs one.
"""
