"""Send every connection of redis-py to the server in ``SERVER_URL``, in a suite's process and in its children.

The suites have fixed addresses, such as ``localhost:6379`` and a Unix socket, and they flush what they find there. They
also assume that no password is needed, so a connection without one is authenticated before redis-py uses it.
"""

import asyncio
import os
import socket
from urllib.parse import urlsplit

import redis
import redis.asyncio

SERVER = urlsplit(os.environ["SERVER_URL"])
AUTH = f"AUTH {SERVER.password}\r\n".encode()
OK = b"+OK\r\n"
TIMEOUT_S = 30


def connect(connection):
    opened = socket.create_connection((SERVER.hostname, SERVER.port), TIMEOUT_S)
    opened.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    if not connection.password:
        opened.sendall(AUTH)
        with opened.makefile("rb") as replies:
            check(replies.readline())
    opened.settimeout(connection.socket_timeout)
    return opened


async def connect_asyncio(connection):
    connection._reader, connection._writer = await asyncio.open_connection(SERVER.hostname, SERVER.port)
    if not connection.password:
        connection._writer.write(AUTH)
        check(await connection._reader.readline())


def check(reply):
    assert reply == OK, f"the server refused its password: {reply!r}"


redis.Connection._connect = redis.UnixDomainSocketConnection._connect = connect
redis.asyncio.Connection._connect = redis.asyncio.UnixDomainSocketConnection._connect = connect_asyncio
