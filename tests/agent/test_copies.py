"""Restored copies of a process that share an agent, which may not see their process ids."""

import os
from types import SimpleNamespace

from holdfast._transport.agent.factory import create_core
from holdfast_common.protocol.frames import encode
from holdfast_common.protocol.messages import Hello, decode_hello

from .program import Program


def test_identity_changes_only_with_the_pid_namespace(monkeypatch):
    namespace, real_stat = [1], os.stat

    def stat(path, **options):
        if path != "/proc/self/ns/pid":
            return real_stat(path, **options)
        if not namespace[0]:
            raise FileNotFoundError(path)
        return SimpleNamespace(st_ino=namespace[0])

    monkeypatch.setattr(os, "stat", stat)
    identify, identities = create_core(Program(), "", 5).pool.identify, []
    for namespace[0] in (1, 0, 2, 0, 3):  # 0 is a process that has hidden /proc.
        identities.append(decode_hello(identify(encode(Hello(1, "process", "", identity="a")))).identity)
    assert identities == ["a", "a", "a-2", "a-2", "a-3"]
