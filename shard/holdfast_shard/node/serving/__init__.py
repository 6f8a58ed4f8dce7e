"""How the leader of a group turns the requests of routers into log entries, responses and events."""
