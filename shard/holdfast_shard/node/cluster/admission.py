"""Decides which servers may connect to a node."""

from __future__ import annotations

import hmac
from collections.abc import Callable

from holdfast_common.protocol.errors import Unauthenticated, VersionMismatch, WrongCluster
from holdfast_common.protocol.messages import Hello, Role
from holdfast_common.protocol.security.tls import any_node_name, node_name, router_name
from holdfast_shard.formation import Formation

from .members import Members


def check_support(server: str, levels: tuple[int, int], required: int) -> None:
    """Refuse a server that lacks the required level, because it would skip or misread that level's entries."""
    if levels[1] < required:
        raise VersionMismatch(
            f"this cluster is at level {required}, but the {server} supports at most {levels[1]}:"
            f" upgrade the {server} to this node's release"
        )


class ServerAdmission:
    """Checks a caller's HELLO. A check that fails raises the error that the caller should receive.

    ``required_level`` returns the level that callers must support.
    """

    def __init__(self, formation: Formation, members: Members, required_level: Callable[[], int]) -> None:
        self._formation = formation
        self._members = members
        self._required_level = required_level

    def check_hello(self, hello: Hello) -> None:
        formation = self._formation
        if hello.role not in (Role.ROUTER, Role.NODE, Role.BALANCER, Role.ADMIN):
            raise Unauthenticated("nodes accept only routers and other nodes; clients must connect to a router")
        if hello.cluster != formation.cluster:
            raise WrongCluster(
                f"this node belongs to cluster {formation.cluster}, the caller to {hello.cluster or 'none'}"
            )
        if not hmac.compare_digest(hello.key.encode(), formation.secret.encode()):
            raise Unauthenticated("the cluster secret is wrong")
        if hello.role != Role.ADMIN:
            self.check_levels(hello.levels)
        if hello.role in (Role.NODE, Role.BALANCER) and not self.is_removed(hello) and not self._is_member(hello):
            raise WrongCluster(
                f"node {hello.node} with identity {hello.identity or 'none'} is not a member: "
                "its disk was replaced, or the cluster was formed again"
            )

    def _is_member(self, hello: Hello) -> bool:
        return hello.node != self._members.record.node and self._members.is_member(hello.node, hello.identity)

    def is_removed(self, hello: Hello) -> bool:
        """Return whether the caller is a removed node. It gets only WELCOME, whose layout makes it stop."""
        return hello.role in (Role.NODE, Role.BALANCER) and self._members.layout.is_removed(hello.node)

    def check_levels(self, levels: tuple[int, int]) -> None:
        check_support("caller", levels, self._required_level())

    def check_names(self, role: str, node: int, names: frozenset[str]) -> None:
        """Check that the names in the caller's certificate are valid for the role and the node that it claims."""
        cluster = self._formation.name
        if role in (Role.NODE, Role.BALANCER):
            allowed = {node_name(node, cluster)}
        else:
            # A node's certificate is valid for the router role, because nodes announce their addresses in that role.
            allowed = {router_name(cluster), *(node_name(each.node, cluster) for each in self._members.layout.nodes)}
        if not {any_node_name(cluster), *allowed} & names:
            names_text = ", ".join(sorted(names)) or "no name"
            raise Unauthenticated(f"a certificate for {names_text} is not valid for a {role} of cluster {cluster}")
