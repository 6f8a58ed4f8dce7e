"""The HTTP/JSON interface, ``/v1``: it translates, and does nothing of its own (``docs/reference/http.md``)."""
