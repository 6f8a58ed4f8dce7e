"""The HTTP/JSON interface under ``/v1``. It translates requests into calls to ``operations`` and has no lock logic of
its own. See ``docs/reference/http.md``."""
