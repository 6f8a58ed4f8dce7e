"""Finds the cluster that a command uses: from the environment, or the local cluster of ``holdfast up``."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator

import msgspec

from holdfast._transport.discovery import Credentials, clusters_here
from holdfast._transport.url import Address, key_of_environment, parse_url
from holdfast.errors import InvalidArgument, Unauthenticated
from holdfast.protocol.security.api_keys import typed_key
from holdfast.protocol.security.tls import CA_VARIABLE
from holdfast.protocol.text.values import variable

from .exits import Exit, Stop


def find(*, rules: bool = False) -> Credentials:
    """Return the credentials from HOLDFAST_URL, HOLDFAST_API_KEY and HOLDFAST_OPERATOR_KEY, or of the local cluster.

    With ``rules``, the operator key alone is enough, because an operator need not be a tenant of the cluster.
    Raises :class:`Stop` (CONFIG) if no credentials are found.
    """
    url = variable("HOLDFAST_URL")
    try:
        key = key_of_environment()
    except InvalidArgument as error:
        raise Stop(Exit.CONFIG, str(error)) from None
    operator = _operator_key(needed=rules)
    if url and (key or (rules and operator)):
        found = Credentials(url, key, operator_key=operator)
        address_of(found)
        return found
    found = _running(url, key, "HOLDFAST_OPERATOR_KEY or HOLDFAST_API_KEY" if rules else "HOLDFAST_API_KEY")
    return msgspec.structs.replace(found, operator_key=operator) if operator else found


def _running(url: str, key: str, missing: str) -> Credentials:
    """Return the credentials of the cluster that ``holdfast up`` runs on this machine, at ``url`` if one is given.

    Raises :class:`Stop` (CONFIG) unless there is exactly one. ``missing`` names the key variables for that error.
    """
    wanted = address_of(Credentials(url, key)) if url else None
    running = [local for local in clusters_here() if wanted in (None, address_of(local))]
    if len(running) == 1 and not key:
        if running[0].authority and not variable(CA_VARIABLE):
            # Both this process and its children need the CA.
            os.environ[CA_VARIABLE] = running[0].authority
        return running[0]
    if url:
        raise Stop(Exit.CONFIG, f"set {missing} to a key of the cluster at {url}")
    if key:
        raise Stop(Exit.CONFIG, "HOLDFAST_API_KEY is set but HOLDFAST_URL is not: set both or neither")
    if running:
        urls = ", ".join(local.url for local in running)
        raise Stop(Exit.CONFIG, f"several clusters run on this machine: set HOLDFAST_URL to one of {urls}")
    raise Stop(
        Exit.CONFIG,
        "no cluster: set HOLDFAST_URL and HOLDFAST_API_KEY, or start one on this machine with 'holdfast up'",
    )


def _operator_key(*, needed: bool) -> str:
    """Return HOLDFAST_OPERATOR_KEY. An invalid value stops only the commands that would use it."""
    try:
        return typed_key(variable("HOLDFAST_OPERATOR_KEY"), "HOLDFAST_OPERATOR_KEY")
    except InvalidArgument as error:
        if needed:
            raise Stop(Exit.CONFIG, str(error)) from None
        return ""


@contextlib.contextmanager
def naming_variable(found: Credentials, key: str) -> Iterator[None]:
    """Make a refusal of the operator key name its variable. A router cannot know where a key came from."""
    try:
        yield
    except Unauthenticated as error:
        if key != found.operator_key:
            raise
        raise Stop(Exit.DENIED, str(error).replace("HOLDFAST_API_KEY", "HOLDFAST_OPERATOR_KEY")) from None


def address_of(found: Credentials) -> Address:
    """Parse the URL of the credentials. Raises :class:`Stop` (CONFIG) if it is invalid."""
    try:
        return parse_url(found.url)
    except InvalidArgument as error:
        raise Stop(Exit.CONFIG, f"HOLDFAST_URL: {error}") from None
