"""The blocking client's transport to the routers."""
