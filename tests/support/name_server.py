"""A replacement for the system's resolver that can fail, hang and move names."""

import socket
import threading
from itertools import count

_numbers = count()


class NameServer:
    def __init__(self, monkeypatch):
        self.addresses = {}
        self.queries = []
        self._is_failing = False
        self._responds = threading.Event()
        self._responds.set()
        self._system = socket.getaddrinfo
        monkeypatch.setattr(socket, "getaddrinfo", self._getaddrinfo)

    def add(self, *addresses):
        """Return a name for these addresses, which the process has never resolved."""
        name = f"host-{next(_numbers)}.test"
        self.addresses[name] = addresses
        return name

    def fail(self):
        self._is_failing = True

    def hang(self):
        self._responds.clear()

    def recover(self):
        self._is_failing = False
        self._responds.set()

    def _getaddrinfo(self, host, *arguments, **options):
        if host not in self.addresses:
            return self._system(host, *arguments, **options)
        is_failing, hangs = self._is_failing, not self._responds.is_set()
        self.queries.append(host)
        if is_failing or (hangs and not self._responds.wait(60)):
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        return [record for each in self.addresses[host] for record in self._system(each, *arguments, **options)]
