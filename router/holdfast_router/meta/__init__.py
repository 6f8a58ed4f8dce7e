"""The router's side of the meta group: a copy of the group's state, and the changes and reports that are sent to it."""
