"""Bugs in the founding of a cluster, by the rule of ``docs/internals/founding.md`` that each one breaks."""

from __future__ import annotations

import itertools
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from holdfast.protocol.errors import Unavailable
from holdfast.protocol.tenants import KeyRole
from holdfast.servers.credentials import Credentials
from holdfast_shard import formation
from holdfast_shard.formation import Formation
from holdfast_shard.founding import procedure
from holdfast_shard.founding.procedure import Founding
from holdfast_shard.founding.record import Record, RecordFile
from holdfast_shard.machine import MetaMachine
from holdfast_shard.machine.meta_state.joins import JoinTokens
from holdfast_shard.node.cluster import joins, waiting
from holdfast_shard.node.cluster.empty_directory import EmptyDirectory
from holdfast_shard.node.cluster.founding_messages import Empty
from holdfast_shard.node.cluster.joins import JoinServer
from holdfast_shard.node.cluster.waiting import WaitingNode
from holdfast_shard.node.process import Node

from .mutant import Apply, Mutant, Promise, Selection, patch

_INIT = WaitingNode.__init__
_ASK = Founding._ask
_RESPOND = JoinServer._respond_to_founder
_SIMULATED = "tests/simulation/test_founding.py::"
_NODE = "tests/shard/founding/test_waiting_node.py::"
_SURVIVORS = "tests/shard/founding/test_survivors.py::"
_HANDED_ON = f"{_NODE}test_node_without_a_leader_gives_a_new_formation_to_a_founder_with_the_token"


def _keeps_identity(self: WaitingNode, disk: Any, settings: Any, *arguments: Any) -> None:
    _INIT(self, disk, settings, *arguments)
    self._identity = self._identity and settings.address.encode().hex()


async def _takes_silence_for_empty(self: Founding, addresses: list[str]) -> dict[str, Any]:
    states = await _ASK(self, addresses)
    if sum(isinstance(state, Empty) for state in states.values()) * 2 <= len(states):
        return dict(states)
    return {
        address: Empty(address.encode().hex(), address) if isinstance(state, Exception) else state
        for address, state in states.items()
    }


async def _stores_nothing(self: Founding) -> Record:
    while not (founders := await self._find_founders()):
        pass
    return self._draft.record(self._addresses, founders, self._token)


def _repeats_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    keys = itertools.cycle([formation.new_key("first", KeyRole.ADMIN, "", 0) for _ in range(2)])
    monkeypatch.setattr(formation, "new_key", lambda *_: next(keys))


def _sends_in_listed_order(items: Any, key: Any = None) -> list[Any]:
    return sorted(items) if key is None else list(items)


def _founder_or_first(self: Formation, identity: str | None) -> int:
    return next((each.node for each in self.nodes if each.identity == identity), 1)


def _keeps_silent(self: JoinServer, join: Any) -> bytes:
    raise Unavailable("not now")


def _only_founders(self: JoinServer, join: Any) -> bytes:
    return _RESPOND(self, join) if self._formation().founder(join.identity) else _keeps_silent(self, join)


def _passes_on_restored(self: JoinServer, join: Any) -> bytes:
    whole, self._formation = self._formation, lambda: replace(whole(), restored_from="")
    return _RESPOND(self, join)


def _claims_a_leader(*fields: Any, **named: Any) -> Credentials:
    return replace(Credentials(*fields, **named), has_leader=True)


def _mutant(name: str, breaks: Promise, apply: Apply, test: str) -> Mutant:
    return Mutant(f"founding: {name}", breaks, apply, (Selection((test,)),))


MUTANTS = (
    # Rule 1.
    _mutant(
        "an identity outlives its disk",
        Promise.ONE_HOLDER,
        patch(WaitingNode, "__init__", _keeps_identity),
        f"{_SIMULATED}test_node_with_a_lost_disk_joins_under_a_new_number",
    ),
    _mutant(
        "an identity stays on disk without its formation",
        Promise.ANSWERED,
        patch(EmptyDirectory, "clear", lambda self: None),
        f"{_NODE}test_crash_at_any_write_leaves_a_founder_or_an_unused_directory",
    ),
    _mutant(
        "a node that has tried to join is empty",
        Promise.ONE_HOLDER,
        patch(EmptyDirectory, "is_unused", True),
        f"{_NODE}test_node_that_has_tried_to_join_is_not_empty",
    ),
    _mutant(
        "any token is accepted",
        Promise.APART,
        patch(waiting, "hmac", SimpleNamespace(compare_digest=lambda *_: True)),
        f"{_NODE}test_node_rejects_another_token",
    ),
    _mutant(
        "any certificate is accepted",
        Promise.APART,
        patch(waiting, "peer_dns_names", lambda _: {"node.prod.holdfast"}),
        f"{_NODE}test_node_rejects_the_certificate_of_a_router",
    ),
    # Rule 2.
    _mutant(
        "the nodes are asked only once",
        Promise.ONE_HOLDER,
        patch(Founding, "_find_founders", Founding._ask_all_empty),
        f"{_SIMULATED}test_nodes_that_restart_during_a_round_are_asked_again",
    ),
    _mutant(
        "an empty majority is enough",
        Promise.ONE_HOLDER,
        patch(Founding, "_ask", _takes_silence_for_empty),
        f"{_SIMULATED}test_empty_majority_is_not_founded_while_the_last_node_is_silent",
    ),
    # Rule 3.
    _mutant(
        "the formation is sent without a record",
        Promise.KEPT,
        patch(Founding, "_create_record", _stores_nothing),
        f"{_SIMULATED}test_node_with_a_lost_disk_joins_under_a_new_number",
    ),
    _mutant(
        "a record replaces another",
        Promise.KEPT,
        patch(RecordFile, "create", lambda self, data: self._path.write_bytes(data)),
        "tests/shard/founding/test_record.py::test_second_record_does_not_replace_the_first",
    ),
    _mutant(
        "a new cluster has the old keys",
        Promise.ONE_HOLDER,
        _repeats_keys,
        f"{_SIMULATED}test_cluster_that_is_founded_after_a_total_loss_rejects_the_old_keys",
    ),
    # Rule 4.
    _mutant(
        "a node accepts a formation that does not list it",
        Promise.ONE_HOLDER,
        patch(Formation, "founder", _founder_or_first),
        f"{_NODE}test_node_accepts_only_a_formation_that_lists_its_identity_and_only_once",
    ),
    _mutant(
        "each run begins with another founder",
        Promise.ANSWERED,
        lambda monkeypatch: monkeypatch.setattr(procedure, "sorted", _sends_in_listed_order, raising=False),
        f"{_SIMULATED}test_two_inits_at_once_never_split_the_nodes",
    ),
    _mutant(
        "founders do not pass on the formation",
        Promise.ANSWERED,
        patch(JoinServer, "_respond_to_founder", _keeps_silent),
        f"{_SIMULATED}test_founders_get_the_formation_from_each_other_after_init_was_killed",
    ),
    _mutant("a founder needs no token", Promise.APART, patch(JoinTokens, "check", lambda *_: None), _HANDED_ON),
    _mutant(
        "a restored formation is passed on",
        Promise.KEPT,
        patch(JoinServer, "_respond_to_founder", _passes_on_restored),
        _HANDED_ON,
    ),
    # Rule 5.
    _mutant(
        "a node that is no founder is never told so",
        Promise.ANSWERED,
        patch(JoinServer, "_respond_to_founder", _only_founders),
        f"{_SIMULATED}test_node_with_a_lost_disk_joins_under_a_new_number",
    ),
    _mutant(
        "the genesis has no join token",
        Promise.ANSWERED,
        patch(Formation, "meta_machine", lambda self, python=None: MetaMachine(self.meta(), self.first_level)),
        _HANDED_ON,
    ),
    _mutant(
        "a replacement accepts the token in its genesis",
        Promise.APART,
        patch(Node, "_known_tokens", lambda self: self._meta.tokens.current),
        f"{_SURVIVORS}test_replacement_does_not_trust_the_token_in_its_genesis",
    ),
    # Restores.
    _mutant(
        "a restore ignores a running node of the old cluster",
        Promise.ONE_HOLDER,
        patch(procedure, "_describe_survivor", lambda founders: ""),
        f"{_SURVIVORS}test_restore_waits_while_a_node_outside_its_list_runs",
    ),
    _mutant(
        "a router takes the cluster that responds first",
        Promise.ANSWERED,
        patch(joins, "Credentials", _claims_a_leader),
        f"{_SURVIVORS}test_router_takes_the_cluster_that_has_a_leader",
    ),
)
