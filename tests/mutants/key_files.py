"""Bugs in the handling of replaced and revoked API keys by clients and agents."""

from holdfast.agent.core import Process
from holdfast.agent.upstream import TransportKeys
from holdfast.core.key_source import KeySource

from .mutant import Mutant, Promise, Selection, patch

_FILE = "tests/agent/test_key_files.py"
_TENANT = Selection((f"{_FILE}::test_key_of_another_tenant_is_refused_until_the_file_is_corrected",))
_NEIGHBOUR = Selection(
    (f"{_FILE}::test_process_with_only_the_revoked_key_gains_nothing_from_its_neighbours_new_key",), children=True
)

MUTANTS = (
    Mutant(
        "a client that follows its key file into another tenant", Promise.APART,
        patch(KeySource, "accept", lambda self, key, tenant: None), (_TENANT,),
    ),
    Mutant(
        "an agent that renews locks only with the key that acquired them", Promise.HEALTHY,
        patch(TransportKeys, "candidates", lambda self: [self.key]), (_NEIGHBOUR,),
    ),
    Mutant(
        "an agent that renews a revoked process's locks with another process's key", Promise.APART,
        patch(Process, "set_revocation", lambda self, error: None), (_NEIGHBOUR,),
    ),
)  # fmt: skip
