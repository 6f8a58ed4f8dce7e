"""Keeps the audit files from filling the disk.

``room`` decides when they must shrink, ``watch`` checks that in the node, and ``trim`` is the child process that
shrinks them.
"""
