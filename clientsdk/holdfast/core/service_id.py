"""Identifies the cluster and tenant of a client, so that a copy in another process takes the same locks."""

from __future__ import annotations

from hashlib import blake2b

from holdfast.errors import Forbidden
from holdfast_common.protocol.messages import Welcome


class ServiceId:
    """A digest of the cluster and tenant that a handshake names. All transports of one client share it."""

    def __init__(self, digest: bytes = b"") -> None:
        self.digest = digest
        """The digest of the first handshake or of the pickled client, or empty if there was neither."""
        self.is_required = False
        """Whether the client was unpickled, and rejects any other cluster or tenant."""
        self.settings_error = ""
        """The reason why an unpickled client cannot connect at all, if its process lacks the settings."""

    def check(self, welcome: Welcome) -> None:
        """Record the first handshake. Raise :class:`Forbidden` if the required cluster or tenant is another one."""
        # Two clusters may have one name, but the signing key derives from the cluster's secret.
        names = f"{welcome.tenant} {welcome.cluster}".encode()
        digest = blake2b(names, key=welcome.signing_key, digest_size=16, person=b"holdfast pickle").digest()
        if self.is_required and digest != self.digest:
            raise Forbidden(
                "this client was pickled for another cluster or tenant, whose locks it would not exclude: set "
                "HOLDFAST_URL and HOLDFAST_API_KEY in this process to the cluster and tenant of the sender"
            )
        self.digest = self.digest or digest
