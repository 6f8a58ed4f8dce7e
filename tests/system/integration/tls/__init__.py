"""TLS on every interface, and the certificates that it needs."""
