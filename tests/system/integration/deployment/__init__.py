"""Servers as they are deployed: units, containers, proxies, addresses and several processes."""
