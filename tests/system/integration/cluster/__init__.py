"""Founding, changing, restarting and recovering a cluster."""
