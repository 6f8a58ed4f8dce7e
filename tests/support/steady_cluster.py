"""A local cluster for tests that assume that a leader stays where it is."""

from __future__ import annotations

from holdfast.cluster import LocalCluster


class SteadyCluster(LocalCluster):
    """A cluster whose controller moves no leader, so that only the test's own faults change one."""

    def node_arguments(self, number: int) -> list[str]:
        return ["--keep-leaders"]
