"""MOVE: the steps in which a group gives up names or takes them (``docs/internals/locks.md``, Moving slots).

Clients' leases never move. A name leaves only while it is quiet, so it has nothing but marks, a key and request ids.
"""
