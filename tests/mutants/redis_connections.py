"""Bugs in the connections of Redis clients."""

from __future__ import annotations

from holdfast_router.resp import session
from holdfast_router.resp.connection import RespConnection
from holdfast_router.resp.server import RespServer
from holdfast_router.resp.session import Session

from .mutant import Mutant, Promise, Selection, patch

_CONNECTION = (Selection(("tests/router/resp/test_connection.py",)),)
_outcome, _work = RespConnection._reply_from_task, Session._cluster_command


async def _runs_at_once(self, earlier, work):
    return await self._run(work)


def _cancelled_is_nil(self, task, work):
    return None if task.cancelled() else _outcome(self, task, work)


def _forgets_failed_watch(self, name, run, key=None):
    self._is_aborted = False
    return _work(self, name, run, key)


MUTANTS = (
    Mutant(
        "a Redis command overtakes an earlier one on its key", Promise.IN_ORDER,
        patch(RespConnection, "_run_after", _runs_at_once), _CONNECTION,
    ),
    Mutant(
        "a cancelled Redis command is answered with nil", Promise.REJECTED,
        patch(RespConnection, "_reply_from_task", _cancelled_is_nil), _CONNECTION,
    ),
    Mutant(
        "a transaction runs although one of its commands was rejected", Promise.REJECTED,
        patch(Session, "abort_transaction", lambda self: None), _CONNECTION,
    ),
    Mutant(
        "a transaction runs although its WATCH has failed", Promise.ONE_HOLDER,
        patch(Session, "_cluster_command", _forgets_failed_watch), _CONNECTION,
    ),
    Mutant(
        "a Redis connection outlives its API key", Promise.APART,
        patch(RespServer, "on_keys_invalid", lambda self, gone: None), _CONNECTION,
    ),
    Mutant(
        "the body of an HTTP request runs as Redis commands", Promise.APART,
        patch(session, "_HTTP_WORDS", ()), _CONNECTION,
    ),
)  # fmt: skip
