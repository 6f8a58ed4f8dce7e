"""The state of a lock group: its rows, and the indexes and timers over them."""
