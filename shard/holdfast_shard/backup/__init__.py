"""Backups: the file format, the ways to fill a file, and the restoring of a cluster from one."""
