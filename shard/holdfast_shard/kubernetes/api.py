"""A client of the API server that a pod's environment names. It uses no proxy and follows no redirect."""

from __future__ import annotations

import base64
import http.client
import json
import os
import ssl
from collections.abc import Mapping
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final

TIMEOUT_S: Final = 10


class ApiError(Exception):
    """A request has failed. A write may have taken effect."""


class ApiServer:
    """Sends requests with a service account's ``token`` and ``ca.crt``, which are in the directory ``credentials``."""

    def __init__(self, credentials: Path) -> None:
        self._credentials = credentials

    def get(self, path: str) -> dict[str, Any] | None:
        """Return an object, or None if it does not exist."""
        return self._request("GET", path, None, HTTPStatus.NOT_FOUND)

    def create(self, path: str, body: Mapping[str, Any]) -> bool:
        """Create an object, and return False if one of that name exists."""
        return self._request("POST", path, json.dumps(body), HTTPStatus.CONFLICT) is not None

    def _request(self, method: str, path: str, body: str | None, tolerated: HTTPStatus) -> dict[str, Any] | None:
        host, port = os.environ.get("KUBERNETES_SERVICE_HOST"), os.environ.get("KUBERNETES_SERVICE_PORT")
        if not (host and port):
            raise ApiError("KUBERNETES_SERVICE_HOST and KUBERNETES_SERVICE_PORT must be set: run this in a pod")
        try:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.load_verify_locations(self._credentials / "ca.crt")
            token = (self._credentials / "token").read_text().strip()  # The kubelet replaces it before it expires.
            connection = http.client.HTTPSConnection(host, int(port), timeout=TIMEOUT_S, context=context)
            try:
                headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
                connection.request(method, path, body, headers)
                response = connection.getresponse()
                text = response.read().decode()
            finally:
                connection.close()
            if response.status == tolerated:
                return None
            if response.status not in (HTTPStatus.OK, HTTPStatus.CREATED):
                raise ApiError(f"the API server responded to {method} {path} with {response.status}: {text.strip()}")
            found: dict[str, Any] = json.loads(text)
        except (OSError, ValueError, http.client.HTTPException) as error:
            raise ApiError(f"{method} {path} failed at the API server {host}: {error}") from None
        return found


class Secret:
    """A Secret that can be read and created, but not changed."""

    def __init__(self, server: ApiServer, namespace: str, name: str) -> None:
        self.name = name
        self._server = server
        self._path = f"/api/v1/namespaces/{namespace}/secrets"

    def read(self, key: str) -> bytes | None:
        """Return the value of a key, or None if the Secret does not exist."""
        found = self._server.get(f"{self._path}/{self.name}")
        if found is None:
            return None
        if key not in found.get("data", ()):
            raise ApiError(f"the Secret {self.name} must have the key {key}, got {sorted(found.get('data', ()))}")
        return base64.b64decode(found["data"][key])

    def create(self, values: Mapping[str, bytes], *, immutable: bool = False) -> bool:
        """Create the Secret, and return False if it exists."""
        data = {key: base64.b64encode(value).decode() for key, value in values.items()}
        return self._server.create(self._path, {"metadata": {"name": self.name}, "data": data, "immutable": immutable})
