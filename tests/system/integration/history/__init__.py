"""The history, the traces and the other records of what has happened."""
