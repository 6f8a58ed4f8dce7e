"""A recipe object that threads share remembers each of its callers."""

from __future__ import annotations

import contextlib
import itertools
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

import holdfast.sync
from tests.sdk.ownership.callers import Interleaving, in_thread
from tests.support.polling import wait_until

NAMES = ["a", "b", "c"]


@pytest.mark.parametrize("kind", ["claim_any", "lock_all"])
def test_block_keeps_its_grant_if_one_call_ends_while_another_begins(holdfast_sync_sim, kind):
    def acquire(recipe, interleaving):
        with interleaving:
            return recipe.acquire()

    client = holdfast.sync.connect()
    for place in itertools.count():
        recipe = client.claim_any(NAMES, wait=0) if kind == "claim_any" else client.lock_all(NAMES, shared=True)
        with recipe as first:
            second = in_thread(recipe.acquire)
            interleaving = Interleaving(
                partial(in_thread, second.release), place, modules="holdfast._client.ownership.recipes", event="line"
            )
            third = in_thread(acquire, recipe, interleaving)
        assert (first.held, third.held) == (False, True)
        third.release()
        if not interleaving.has_acted:
            break
    second.release()
    assert place


def test_waiter_keeps_its_grant_if_the_object_was_printed_during_its_call(holdfast_sync_sim):
    def wait_and_release():
        with Interleaving(partial(repr, recipe), modules="holdfast._sync.lock", event="line"):
            grant = recipe.acquire()
        with contextlib.suppress(holdfast.NotHeld):
            recipe.release()
        return grant.held

    client = holdfast.sync.connect()
    recipe = client.lock_all(["a"], wait=60)
    with ThreadPoolExecutor(1) as pool:
        with client.lock("a"):
            is_left_held = pool.submit(wait_and_release)
            wait_until(lambda: client.get("a").waiters, "the waiter")
            assert not recipe.acquire(blocking=False)
        assert not is_left_held.result()
