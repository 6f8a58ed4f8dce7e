"""Tests specific to the JavaScript client in ``clientsdk/languages/javascript``."""

from __future__ import annotations

from pathlib import Path

import pytest

from holdfast.cluster import LocalCluster
from tests.support.optional import needs

from .scenario import Program, break_lock

pytestmark = [needs("node"), pytest.mark.long]

CLIENT = Path(__file__).parents[3] / "clientsdk/languages/javascript/holdfast.mjs"


def test_losing_the_lock_fires_the_abort_signal_and_appears_in_a_watch(cluster: LocalCluster) -> None:
    program = f"""
import {{ Holdfast }} from '{CLIENT}'
import {{ setTimeout as sleep }} from 'node:timers/promises'

const holdfast = new Holdfast()
holdfast.withLock('watched', async (lock) => {{
  console.log('held', lock.token)
  await sleep(60_000, null, {{ signal: lock.signal }})
}}).catch((error) => console.log(error.cause.reason))
let seen = false
for await (const state of holdfast.watch('watched')) {{
  if (state.held && !seen) console.log('seen')
  if (seen && !state.held) break
  seen ||= state.held
}}
console.log('free')
try {{
  await holdfast.lock('')
}} catch (error) {{
  console.log(error.code)
}}
"""
    with Program(["node", "--input-type=module", "-e", program], cluster) as running:
        assert {running.said().split()[0] for _ in range(2)} == {"held", "seen"}
        break_lock(cluster, "watched")
        assert [running.said() for _ in range(4)] == ["forced", "free", "invalid-argument", "(the end)"]


def test_lock_survives_blocking_longer_than_its_ttl_and_unknown_options_are_refused(cluster):
    program = f"""
import {{ Holdfast }} from '{CLIENT}'
import {{ execSync }} from 'node:child_process'

const holdfast = new Holdfast()
console.log(await holdfast.withLock('busy', {{ ttlMs: 2000 }}, () => execSync('sleep 3; printf built').toString()))
await holdfast.withLock('busy', () => 0, {{ ttl: 5 }}).catch((error) => console.log(error.message))
try {{
  new Holdfast({{ apiKey: 'other' }})
}} catch (error) {{
  console.log(error.message)
}}
"""
    with Program(["node", "--input-type=module", "-e", program], cluster) as running:
        assert [running.said(), running.said()] == ["built", "an option must be ttlMs, waitMs or patienceMs, got ttl"]
        assert running.said() == "an option must be url or key, got apiKey"


def test_ttl_may_be_a_fraction_or_a_numeric_string_but_not_other_text(cluster):
    program = f"""
import {{ Holdfast }} from '{CLIENT}'

for (const ttlMs of [100_000 / 3, '30000', '30s']) {{
  console.log(await new Holdfast().withLock('numbers', {{ ttlMs }}, () => 'held').catch((error) => error.message))
}}
"""
    with Program(["node", "--input-type=module", "-e", program], cluster) as running:
        assert [running.said() for _ in range(3)] == ["held", "held", "ttlMs must be a number of milliseconds, got 30s"]
