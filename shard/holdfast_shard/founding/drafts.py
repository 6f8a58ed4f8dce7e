"""The two kinds of cluster that ``holdfast init`` can found: a new one, and one that starts from a backup."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial

from msgspec.structs import replace

from holdfast_common.protocol.changes import CreateJoinToken
from holdfast_common.protocol.security.join_tokens import JoinToken
from holdfast_shard.backup.decoding import read_meta
from holdfast_shard.backup.file import Backup
from holdfast_shard.backup.restore import Restore
from holdfast_shard.formation import Formation, new_formation
from holdfast_shard.node.cluster.founding_messages import Empty
from holdfast_shard.siblings import possible_addresses

from .errors import FoundingError
from .record import Record, RestoreTerms


@dataclass(frozen=True, slots=True)
class NewClusterDraft:
    """A cluster with a new id, secret and keys."""

    groups: int
    replicas: int

    def record(self, addresses: Sequence[str], founders: Sequence[Empty], token: JoinToken) -> Record:
        """Return the record of a cluster on these nodes. Raises :class:`FormationError`."""
        advertised = [founder.address for founder in founders]
        formation, api_key, operator_key = new_formation(advertised, self.groups, self.replicas, _now_ms())
        return Record(
            cluster=formation.cluster,
            api_key=api_key,
            operator_key=operator_key,
            addresses=tuple(addresses),
            formation=_with_founders(founders, token, formation),
        )

    def adopt(self, record: Record, place: str) -> None:
        """Continue with a stored record. A restore that has sent all its snapshots needs no backup any more."""

    def chunks(self, group: int) -> Iterator[bytes]:
        raise FoundingError("the record is that of an unfinished restore: repeat the command with its --from")


class RestoreDraft:
    """A cluster with a new id and secret, and the contents of a backup.

    ``confirm`` is called before a record is made, and raises unless the old cluster is stopped for good. Its argument
    is whether the founders' services have taken the addresses of all nodes that the backup knows.
    """

    restore: Restore
    """The source of the snapshots, once :meth:`adopt` has been called."""
    groups = 1
    """A valid number for checks. The cluster gets the groups of the backup."""

    def __init__(
        self, backup: Backup, replicas: int, *, closed_ms: int, rerun_windows: bool, confirm: Callable[[bool], None]
    ) -> None:
        self._backup = backup
        self.replicas = replicas
        self._terms = RestoreTerms(backup.checksum.hex(), closed_ms, rerun_windows, 0)
        self._confirm = confirm
        self._restored_cluster = ""

    def record(self, addresses: Sequence[str], founders: Sequence[Empty], token: JoinToken) -> Record:
        """Return the record of a cluster on these nodes. Raises :class:`FormationError` and ``BackupUnusable``."""
        advertised = [founder.address for founder in founders]
        self._confirm({node.address for node in read_meta(self._backup).nodes} <= possible_addresses(advertised))
        # Read the clock only now, because the old cluster may have run until the confirmation.
        terms = replace(self._terms, now_ms=_now_ms())
        self._prepare(advertised, self.replicas, terms, partial(_with_founders, founders, token))
        formation = self.restore.formation
        return Record(cluster=formation.cluster, addresses=tuple(addresses), restore=terms, formation=formation)

    def adopt(self, record: Record, place: str) -> None:
        """Continue with a stored record, and raise :class:`FoundingError` if it is not that of this restore."""
        terms, formation = record.restore, record.formation
        if terms is None or terms.backup_checksum != self._terms.backup_checksum:
            raise FoundingError(
                f"{place} is the record of cluster {record.cluster}, which is not restored from this backup: a restore "
                "needs a new record, so choose another name with --out"
            )
        if replace(terms, now_ms=0) != self._terms:
            raise FoundingError(
                f"the restore in {place} was begun with --closed-for {terms.closed_ms / 1000:g}s and "
                f"{'with' if terms.rerun_windows else 'without'} --rerun-windows: repeat it with the same options"
            )
        if self._restored_cluster != record.cluster:
            self._prepare([node.address for node in formation.nodes], 1, terms, lambda _: formation)

    def _prepare(
        self, addresses: Sequence[str], replicas: int, terms: RestoreTerms, amend: Callable[[Formation], Formation]
    ) -> None:
        self.restore = Restore(
            self._backup,
            addresses,
            replicas=replicas,
            closed_ms=terms.closed_ms,
            rerun_windows=terms.rerun_windows,
            now_ms=terms.now_ms,
            amend=amend,
        )
        self._restored_cluster = self.restore.formation.cluster

    def chunks(self, group: int) -> Iterator[bytes]:
        return self.restore.chunks(group)


Draft = NewClusterDraft | RestoreDraft


def _with_founders(founders: Sequence[Empty], token: JoinToken, formation: Formation) -> Formation:
    """Return the formation with the founders' own identities, the cluster's name and its first join token."""
    nodes = tuple(replace(node, identity=each.identity) for node, each in zip(formation.nodes, founders, strict=True))
    join_tokens = (CreateJoinToken(token.id, token.digest, None),)
    return replace(formation, nodes=nodes, chosen_name=token.cluster, join_tokens=join_tokens)


def _now_ms() -> int:
    return int(time.time() * 1000)
