"""Ends a node that hangs (ADR 30). ``progress`` runs in the node and reports to ``program``, a process of its own."""
