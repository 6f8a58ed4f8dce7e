"""The commands and programs of the README and the manual run as written."""
