"""Bugs of the fencing helpers for S3 and Redis: lost contents, commands that run twice, and late writes."""

from __future__ import annotations

from holdfast.fencing import redis, s3

from .mutant import Mutant, Promise, Selection, patch

_S3 = Selection(("tests/sdk/fencing/test_s3_failures.py",))
_REDIS = Selection(("tests/sdk/fencing/test_redis_failures.py",))


def _deletes_any_content(store: object, bucket: str, key: str, content: str | None) -> None:
    _DELETE_CONTENT(store, bucket, (content or "").rpartition(".fenced/")[0], content)


def _ignores_the_history(self: s3._PointerSwap, current: s3._Pointer) -> bool:
    return current.content_key is not None and current.content_key == self._content_key


_DELETE_CONTENT = s3._delete_content

MUTANTS = (
    Mutant(
        "S3: a refused put is taken for one that was not stored", Promise.KEPT,
        patch(s3._PointerSwap, "was_stored", lambda self, current: False), (_S3,),
    ),
    Mutant(
        "S3: a write that was stored and replaced is stored again", Promise.ONCE,
        patch(s3._PointerSwap, "was_stored", _ignores_the_history), (_S3,),
    ),
    Mutant(
        "S3: a write deletes the content of another key", Promise.KEPT,
        patch(s3, "_delete_content", _deletes_any_content), (_S3,),
    ),
    Mutant(
        "S3: an old token is accepted", Promise.GATE,
        patch(s3, "_refuse_old_token", lambda key, token, pointer: None), (_S3,),
    ),
    Mutant(
        "Redis: a call that writes leaves no receipt", Promise.ONCE,
        patch(redis, "is_read_only", lambda command: True), (_REDIS,),
    ),
)  # fmt: skip
