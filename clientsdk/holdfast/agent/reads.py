"""Who holds a name? One cached "not held" answers all processes of an API key.

Processes remember nothing, so one that is stopped keeps no acquire waiting. A reload passes on no entry: they run out
in about the time that it takes.
"""

from __future__ import annotations

from typing import Any, Final

from holdfast.core.call import Call, Nobody
from holdfast.core.refusals import refusal
from holdfast.errors import Overloaded
from holdfast.protocol.agent import AgentMsg
from holdfast.protocol.frames import Kind, LockView, Status, encode

from .locks import Reply

READS_MAX: Final = 10_000
"""Of one API key, that wait for the service at a time."""


def get(name: str, reply: Reply) -> None:
    """Raises why it is refused."""
    upstream = reply.upstream
    upstream.check_acquire(name, None)  # an entry keeps others waiting, as a lock does
    if upstream.knows_free(name):
        upstream.events["cache_reads.hit"] += 1
        _show(reply, LockView(name, 0, 0, []))
        return
    if len(upstream.reads) >= READS_MAX:
        raise Overloaded(f"{READS_MAX} reads of this API key wait for the service already", 1000)
    upstream.events["cache_reads.miss"] += 1
    upstream.reads.add(reply)
    # An idle lock proves nothing: it can be broken while this agent is cut off. And no entry is granted beside it.
    upstream.idle.give_back(name)
    upstream.cache.learn(name, _Learning(name, reply))


def _show(reply: Reply, view: object) -> None:
    reply.upstream.reads.discard(reply)
    reply.outlet.send(AgentMsg.SEEN, 0, reply.number, encode(view))


class _Read(Nobody):
    def __init__(self, name: str, reply: Reply) -> None:
        self._name = name
        self._reply = reply

    def done(self) -> bool:
        return self._reply not in self._reply.upstream.reads

    def set_exception(self, exception: BaseException, /) -> None:
        self._reply.upstream.reads.discard(self._reply)
        self._reply.set_exception(exception)


class _Learning(_Read):
    """Waits for an entry of the cache."""

    def set_result(self, result: Any, /) -> None:
        name, reply = self._name, self._reply
        if reply.upstream.knows_free(name):
            _show(reply, LockView(name, 0, 0, []))
        else:
            # Each asks for itself: the answer to an earlier question may be older than this one.
            Call(reply.upstream.core, _Getting(name, reply), int(Kind.GET), name)


class _Getting(_Read):
    """Waits for the service to say who holds it."""

    def set_result(self, result: Any, /) -> None:
        status, _, detail = result
        if status == Status.OK:
            _show(self._reply, detail)
        else:
            self.set_exception(refusal(status, detail, self._name, None))
