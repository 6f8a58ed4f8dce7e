"""Finds the lane in which a request counts as in flight, which is normally the group of its lock."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Final

from msgspec import Struct

from holdfast.core.call import HOLDER_KINDS
from holdfast.errors import InvalidArgument, InvalidLockID, InvalidName
from holdfast_common.protocol.limits import SLOTS
from holdfast_common.protocol.messages import SlotTable
from holdfast_common.protocol.names import check_name, hash_of, tag_of
from holdfast_common.protocol.redirects import SLOT_OWNER
from holdfast_common.protocol.security.lockid import parse_lock_id

from ..admission.limiter import FIRST_MULTI_GROUP_LANE, NO_GROUP
from ..dispatch.groups import Groups
from .recipe_requests import Claim, Finish, Offer, Withdraw
from .request_limits import kind_of
from .requests import Batch, Watch
from .signed_text import RECEIPT_PREFIX, Receipt, TextSigner
from .stragglers import Stragglers, is_stalled

_MULTI_NAME: Final = frozenset({Batch, Offer, Withdraw, Claim})
_MULTI_GROUP_LANE: Final = FIRST_MULTI_GROUP_LANE
"""The lane of batches that span groups. The lanes after it are for other requests without a group, by kind."""


class Lanes:
    def __init__(
        self, groups: Groups, table_of: Callable[[int], SlotTable], signer: TextSigner, stragglers: Stragglers
    ) -> None:
        self._groups = groups
        self._table_of = table_of
        self._signer = signer
        self._stragglers = stragglers

    def lane_of(self, tenant: int, request: Struct) -> int:
        if type(request) not in _MULTI_NAME:
            return self._lane_of_one(tenant, request)
        lanes = self.lanes_of(tenant, request)
        return lanes.pop() if len(lanes) == 1 else _MULTI_GROUP_LANE

    def lanes_of(self, tenant: int, request: Struct) -> set[int]:
        """Return the lanes of the request's operations."""
        if isinstance(request, Batch):
            return {self._lane_of_one(tenant, operation) for operation in request.operations}
        if not isinstance(request, (Offer, Withdraw, Claim)):
            return {self._lane_of_one(tenant, request)}
        names = request.names or [""]
        if isinstance(request, Claim) and request.prefix and tag_of(request.prefix) != request.prefix:
            names = [request.prefix]
        lanes = {self._lane_of_name(tenant, name, request) for name in names}
        # A claim that has candidates in several groups continues without a stalled one.
        return {self._lane_of_name(tenant, "", request)} if isinstance(request, Claim) and len(lanes) > 1 else lanes

    async def find_stragglers(self, tenant: int, request: Struct) -> None:
        """Look in other groups for the locks of operations that would count in a stalled lane.

        Only a holder's operation is worth that, or one whose lane comes from a redirect, which may be outdated.
        """
        if not self._table_of(tenant).splits:
            return
        names: set[str] = set()
        operations: list[Struct] = list(request.operations) if isinstance(request, Batch) else [request]
        for operation in operations:
            if not is_stalled(self._groups, self._lane_of_one(tenant, operation)):
                continue
            name = self._lock_name_of(tenant, operation)
            is_redirected = self._stragglers.redirect_of(tenant, hash_of(tenant, name)) != SLOT_OWNER
            if is_redirected or kind_of(type(operation)) in HOLDER_KINDS:
                with suppress(InvalidName):  # The operation will report the error.
                    check_name(name)
                    names.add(name)
        if names:
            await self._stragglers.search(tenant, names)

    def _lane_of_one(self, tenant: int, operation: Struct) -> int:
        if type(operation) is Watch:
            return NO_GROUP  # Starting a watch does not wait for a group.
        return self._lane_of_name(tenant, self._lock_name_of(tenant, operation), operation)

    def _lane_of_name(self, tenant: int, name: str, operation: Struct) -> int:
        """Return the number of the name's group or, without a name, a lane for this kind of operation."""
        if not name:
            return _MULTI_GROUP_LANE + 1 + kind_of(type(operation))
        try:
            hashed = hash_of(tenant, name)
        except UnicodeEncodeError:
            return NO_GROUP  # The operation will reject the name.
        table = self._table_of(tenant)
        if table.splits and (group := self._stragglers.redirect_of(tenant, hashed)) != SLOT_OWNER:
            return group
        owners, offset = table.groups, 2 * (hashed % SLOTS)
        return owners[offset] | owners[offset + 1] << 8

    def _lock_name_of(self, tenant: int, operation: Struct) -> str:
        if self._groups.has_stalled and isinstance(operation, Finish):
            with suppress(InvalidArgument):  # The operation will report the error.
                return self._signer.verify(tenant, RECEIPT_PREFIX, operation.receipt, Receipt).name
        lock_id: str = getattr(operation, "lock_id", "")
        # Verifying a LockID twice is only worth its cost while the result may be a stalled group.
        if not lock_id or not self._groups.has_stalled:
            return getattr(operation, "name", "")
        try:
            return parse_lock_id(lock_id, tenant, self._signer.key(tenant)).name
        except InvalidLockID:
            return ""  # The operation will report the error.
