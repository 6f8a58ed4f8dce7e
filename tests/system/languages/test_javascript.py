"""Tests specific to the JavaScript client in ``clientsdk/languages/javascript``."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from holdfast.cluster import LocalCluster
from holdfast_router.operations.requests import HoldLock
from tests.support.optional import needs
from tests.system.integration.examples import blocks

from .scenario import Program, break_lock
from .test_router_lists import another_router

pytestmark = [needs("node"), pytest.mark.long]

CLIENT = Path(__file__).parents[3] / "clientsdk/languages/javascript/holdfast.mjs"
TSC = Path(sys.prefix) / "node_modules/.bin/tsc"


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
        assert running.said() == "built"
        assert re.fullmatch(r"an option must be ttlMs, waitMs, .* or reason, got ttl", running.said())
        assert running.said() == "an option must be url or key, got apiKey"


def test_hold_that_may_not_block_gets_a_stream_later_and_reports_a_loss(cluster):
    program = """
const lock = await holdfast.lock('later', { ttlMs: 120_000, mayBlock: false })
lock.signal.onabort = () => lock.release()
await holdfast.withLock('later', { steal: true, waitMs: 20_000, mayBlock: false }, () => {})
assert.equal(lock.signal.reason.reason, 'stolen')
"""
    run(program, cluster)


def test_release_leaves_no_timer_that_delays_the_exit_where_timers_have_no_unref(cluster):
    program = """
const lock = await holdfast.lock('exiting', { ttlMs: 120_000, maxStepMs: 1000 })
const start = setTimeout
globalThis.setTimeout = (callback) => Number(start(callback, 3_600_000))
const released = lock.release()
globalThis.setTimeout = start
await released
"""
    run(program, cluster)


def test_ttl_may_be_a_fraction_or_a_numeric_string_but_not_other_text(cluster):
    program = f"""
import {{ Holdfast }} from '{CLIENT}'

for (const ttlMs of [100_000 / 3, '30000', '30s']) {{
  console.log(await new Holdfast().withLock('numbers', {{ ttlMs }}, () => 'held').catch((error) => error.message))
}}
"""
    with Program(["node", "--input-type=module", "-e", program], cluster) as running:
        assert [running.said() for _ in range(3)] == ["held", "held", "ttlMs must be a number of milliseconds, got 30s"]


def run(program, cluster):
    """Run a program in which ``holdfast`` is a client and ``assert`` is Node's module."""
    head = f"import {{ Holdfast, LockLost }} from '{CLIENT}'\nimport assert from 'node:assert/strict'\n"
    head += "import { setTimeout as sleep } from 'node:timers/promises'\nconst holdfast = new Holdfast()\n"
    with Program(["node", "--input-type=module", "-e", f"{head}{program}\nconsole.log('ok')"], cluster) as running:
        assert [running.said(), running.said()] == ["ok", "(the end)"]


def test_settings_object_with_other_fields_is_accepted_with_one_warning_for_each(cluster):
    program = """
const warned = []
console.warn = (text) => warned.push(text.split(' ').at(-1))
const settings = { key: process.env.HOLDFAST_API_KEY, apiKey: 'of a shop', ttlMs: 20000, ttl: 5, model: 'large' }
const client = new Holdfast(settings)
await client.withLock('settings', settings, () => client.get('settings', settings))
await client.withLock('settings', await import('data:text/javascript,export const ttlMs = 20000'), () => {})
await Promise.all(['settings'].map(client.get, client))
assert.deepEqual(warned.sort(), Object.keys(settings).sort())
for (const typo of ['ttl_ms', 'ttlSeconds', 'wiatMs', 'wait']) {
  await assert.rejects(client.lock('settings', { [typo]: 1 }), TypeError)
}
"""
    run(program, cluster)


def test_every_field_of_a_hold_is_an_option_that_is_sent_and_declared(cluster):
    # /v1/hold rejects a session.
    fields = {field.name for field in msgspec.structs.fields(HoldLock)} - {"name", "resumable", "session"}
    options = {re.sub(r"_(.)", lambda found: found[1].upper(), field): field for field in fields}
    declared = CLIENT.with_suffix(".d.mts").read_text()
    assert [option for option in options if f"  {option}?: " not in declared] == []
    program = f"""
let sent
globalThis.fetch = async (_, {{ body }}) => ((sent = JSON.parse(body)), new Response('{{}}', {{ status: 400 }}))
for (const [option, field] of Object.entries({json.dumps(options)})) {{
  await assert.rejects(holdfast.lock('a', {{ [option]: 70_000 }}), {{ status: 400 }})
  assert.ok(sent[field] > 60_000, option)
}}
"""
    run(program, cluster)


def test_options_take_effect_and_no_method_drops_an_unknown_one(cluster):
    program = """
const holder = async ({ name }) => (await holdfast.get(name)).holders[0]
const shared = await holdfast.withLock('options/a', { mode: 'shared', metadata: '10.0.0.1:80' }, holder)
assert.deepEqual([shared.mode, shared.metadata], ['shared', '10.0.0.1:80'])
assert.equal((await holdfast.withLock('options/b', { mode: 'permits', permits: 2, capacity: 3 }, holder)).permits, 2)
const first = await holdfast.lock('options/c', { waitMs: 3_600_000 })
first.signal.onabort = () => first.release()
await holdfast.withLock('options/c', { steal: true, reason: 'urgent', waitMs: Infinity }, () => {})
assert.match(first.signal.reason.message, /stolen, urgent/)

const [typo, work] = [{ metdata: 'x' }, () => {}]
const calls = {
  lock: ['a', typo], withLock: ['a', typo, work], once: ['a', typo, work], get: ['a', typo], claim: [typo],
  withClaim: [typo, work], offer: ['a', typo], withdraw: ['a', typo], campaign: ['a', typo], lead: ['a', typo, work],
  election: ['a', typo], gate: ['a', 1, typo], watch: ['a', typo], observe: ['a', typo],
}
for (const method of Object.getOwnPropertyNames(Holdfast.prototype).slice(1)) {
  const result = holdfast[method](...calls[method])
  await assert.rejects(result.next?.() ?? result, { name: 'TypeError', message: /got metdata/ })
}
for (const options of [new Map([['ttlMs', 1]]), 5000, { ttlMs: null }, { ttlMs: Infinity }, { lockDelayMs: NaN }]) {
  await assert.rejects(holdfast.lock('a', options), TypeError)
}
"""
    run(program, cluster)


def test_wait_longer_than_the_routers_limit_is_split_into_requests(cluster):
    program = """
const [waits, send, start] = [[], fetch, Date.now]
globalThis.fetch = async (url, request) => {
  waits.push(JSON.parse(request.body).wait_ms)
  if (waits.length > 3) return send(url, request)
  const elapsed = waits.reduce((sum, wait) => sum + wait)
  Date.now = () => start() + elapsed
  return Response.json({ type: 'urn:holdfast:error:lock-timeout', code: 'lock-timeout' }, { status: 409 })
}
await holdfast.withLock('patient', { waitMs: Infinity }, () => {})
assert.deepEqual(waits.slice(0, 4), Array(4).fill(86_400_000))
"""
    run(program, cluster)


def test_recipe_that_was_repeated_during_its_wait_ends_like_any_other_wait(cluster):
    program = """
const [send, name] = [fetch, 'repeated-recipe']
const lock = await holdfast.lock(name)
const seen = new Set()
globalThis.fetch = async (url, request) => {
  if (seen.has(url) || !/campaign|once/.test(url)) return send(url, request)
  seen.add(url)
  await sleep(1000)
  throw new TypeError('the router has restarted')
}
const options = { waitMs: 2500, patienceMs: 100 }
const [run] = await Promise.all([
  holdfast.once(name, { everyMs: 86_400_000, timezone: 'UTC', ...options }, assert.fail),
  assert.rejects(holdfast.campaign(name, options), { code: 'lock-timeout' }),
])
assert.deepEqual(run, { ran: false, running: true })
await lock.release()
"""
    run(program, cluster)


RECIPES = """
const fail = () => assert.fail('the work failed')
const offsetMs = (Date.now() + 43_200_000) % 86_400_000
const daily = { everyMs: 86_400_000, timezone: 'UTC', offsetMs, retry: true, ttlMs: 2000 }
await assert.rejects(holdfast.once(`${own}job`, daily, fail), /the work failed/)
const outlastTtl = async (run) => (await sleep(2500), run.windowMs < Date.now())
assert.deepEqual(await holdfast.once(`${own}job`, daily, outlastTtl), { ran: true, value: true })
assert.deepEqual(await holdfast.once(`${own}job`, daily, fail), { ran: false, running: false })

const yearly = { schedule: `30 6 1 ${((new Date().getUTCMonth() + 6) % 12) + 1} *`, timezone: 'Asia/Tokyo' }
const { value: windowMs } = await holdfast.once(`${own}yearly`, yearly, (run) => run.windowMs)
assert.match(new Date(windowMs + 9 * 3_600_000).toISOString(), /-01T06:30:00.000Z$/)
assert.deepEqual(await holdfast.once(`${own}yearly`, yearly, fail), { ran: false, running: false })
await assert.rejects(holdfast.once(`${own}bad`, { schedule: yearly.schedule }, fail), /timezone/)
await assert.rejects(holdfast.once(`${own}bad`, { ...yearly, schedule: '0 25 * * *' }, fail), /hour/)

const orders = { prefix: `${own}orders/`, waitMs: 20_000 }
assert.equal(await holdfast.offer([`${own}orders/1`, `${own}orders/2`]), 2)
assert.equal(await holdfast.withdraw(`${own}orders/2`), 1)
await assert.rejects(holdfast.withClaim(orders, fail), /the work failed/)
const claim = await holdfast.withClaim(orders, (claim) => claim)
assert.deepEqual([claim.name, claim.signal.aborted], [`${own}orders/1`, false])
await assert.rejects(holdfast.claim({ ...orders, waitMs: 0 }), { code: 'lock-timeout' })

const observed = holdfast.observe(`${own}leader`)
const leaderIs = async (value) => {
  while ((await observed.next()).value?.value !== value);
}
await leaderIs(undefined)
await holdfast.lead(`${own}leader`, { value: 'a' }, async (leadership) => {
  await leaderIs('a')
  await leadership.proclaim('b')
  await leaderIs('b')
  assert.equal((await holdfast.election(`${own}leader`)).leader.token, leadership.token)
})
await leaderIs(undefined)
await observed.return()

await holdfast.gate(`${own}gate`, 7, { keepMs: 60_000 })
await assert.rejects(holdfast.gate(`${own}gate`, 6), { code: 'token-too-old', newest: 7 })

await holdfast.withLock(`{${own}}/files`, { tree: true }, () =>
  assert.rejects(holdfast.lock(`{${own}}/files/a`, { tree: true }), { code: 'lock-timeout' }))
"""


def test_recipes_work(cluster):
    run(f"const own = 'recipes/'\n{RECIPES}", cluster)


def test_claim_that_is_lost_is_not_recorded_as_done(cluster):
    program = """
await holdfast.offer('lost/1')
await assert.rejects(holdfast.withClaim({ prefix: 'lost/' }, async ({ name, signal }) => {
  const thief = await holdfast.lock(name, { steal: true, now: true, waitMs: 20_000 })
  await thief.release()
}), LockLost)
assert.equal(await holdfast.withdraw('lost/1'), 1)
"""
    run(program, cluster)


def test_recipe_whose_response_is_lost_is_retried_and_gets_the_same_grant(cluster):
    program = """
const [send, lost] = [fetch, {}]
globalThis.fetch = async (url, request) => {
  const response = await send(url, request)
  if (lost[url] || !/once|claim|campaign|done/.test(url)) return response
  lost[url] = await response.json()
  throw new TypeError('fetch failed')
}
const tokenOf = (path) => lost[`${process.env.HOLDFAST_HTTP_URL}/v1/${path}`].token
await holdfast.offer(['retried/1', 'retried/2'])
assert.equal(await holdfast.withClaim({ prefix: 'retried/' }, ({ token }) => token), tokenOf('claim'))
const daily = { everyMs: 86_400_000, timezone: 'UTC' }
assert.equal((await holdfast.once('retried', daily, ({ token }) => token)).value, tokenOf('once'))
assert.equal(await holdfast.lead('retried-leader', { waitMs: 5000 }, ({ token }) => token), tokenOf('campaign'))
"""
    run(program, cluster)


@pytest.mark.parametrize("fault", ["response.writeHead(500).end('<html>')", "request.socket.destroy()", "{}"])
def test_recipes_and_reads_move_on_from_a_failing_router_and_stay_with_the_next(cluster, fault):
    program = f"""
let failed = 0
const server = (await import('node:http')).createServer((request, response) => {{ failed++; {fault} }})
await new Promise((resolve) => server.listen(0, '127.0.0.1', resolve))
const url = `http://127.0.0.1:${{server.address().port}}, ${{process.env.HOLDFAST_HTTP_URL}},`
const [prefix, waitMs] = [`listed${{process.pid}}/`, 600_000]
const daily = {{ everyMs: 86_400_000, timezone: 'UTC' }}
const uses = [
  (client) => client.once(`${{prefix}}once`, daily, () => {{}}).then(({{ ran }}) => assert(ran)),
  (client) => client.withClaim({{ names: [`${{prefix}}claim`], waitMs }}, () => {{}}),
  (client) => client.lead(`${{prefix}}leader`, (leadership) => leadership.proclaim('value')),
  (client) => client.offer(`${{prefix}}offer`),
  (client) => client.gate(`${{prefix}}gate`, 1),
  (client) => client.election(`${{prefix}}election`),
  async (client) => {{ for await (const _ of client.watch(`${{prefix}}watch`)) break }},
]
await Promise.all(uses.map(async (use) => {{
  const client = new Holdfast({{ url }})
  await use(client)
  await client.get(prefix)
}}))
assert.equal(failed, uses.length)
server.close().closeAllConnections()
"""
    run(program, cluster)


def test_recipe_without_a_secret_is_released_and_asks_for_the_upgrade(cluster):
    program = """
const requests = []
const server = (await import('node:http')).createServer((request, response) => {
  requests.push(request.url.slice(4))
  const grant = { name: 'a', token: requests.length, lock_id: 'id', expires_in_ms: 30_000 }
  response.setHeader('content-type', 'application/json')
  response.end(JSON.stringify(request.url === '/v1/release' ? {} : { ...grant, secret: '' }))
})
await new Promise((resolve) => server.listen(0, '127.0.0.1', resolve))
const client = new Holdfast({ url: `http://127.0.0.1:${server.address().port}` })
async function assertRequests(...paths) {
  while (requests.length < paths.length) await new Promise((resolve) => setTimeout(resolve, 10))
  assert.deepEqual(requests.splice(0), paths)
}

await assert.rejects(client.lead('a', { maxStepMs: Infinity }, assert.fail), { code: 'version-mismatch' })
await assertRequests('campaign', 'release')

await assert.rejects(client.claim({ names: ['a'] }), { code: 'version-mismatch' })
await assertRequests('claim', 'release')

await assert.rejects(client.once('a', { everyMs: 60_000 }, assert.fail), { code: 'version-mismatch' })
await assertRequests('once', 'release')
server.close().closeAllConnections()
"""
    run(program, cluster)


def test_schedule_that_an_old_router_refuses_asks_for_the_upgrade(cluster):
    program = """
const server = (await import('node:http')).createServer((request, response) => {
  response.writeHead(400, { 'content-type': 'application/problem+json' })
  const detail = 'Object contains unknown field `schedule`'
  response.end(JSON.stringify({ type: 'urn:holdfast:error:invalid-argument', status: 400, detail }))
})
await new Promise((resolve) => server.listen(0, '127.0.0.1', resolve))
const client = new Holdfast({ url: `http://127.0.0.1:${server.address().port}` })
const refused = client.once('a', { schedule: '0 6 * * *', timezone: 'UTC' }, assert.fail)
await assert.rejects(refused, { code: 'version-mismatch', message: /upgrade the servers/ })
server.close().closeAllConnections()
"""
    run(program, cluster)


def test_recipes_in_the_readme_run(cluster):
    example = blocks(CLIENT.with_name("README.md").read_text(), "js")[-1].replace("./holdfast.mjs", str(CLIENT))
    with Program(["node", "--input-type=module", "-e", example], cluster) as running:
        assert [running.said().split()[0] for _ in range(4)] == ["report", "billing", "led", "(the"]


def test_checkpoint_in_the_readme_runs(cluster):
    example = blocks(CLIENT.with_name("README.md").read_text(), "js")[1]
    program = f"import {{ Holdfast }} from '{CLIENT}'\nconst holdfast = new Holdfast()\n{2 * example}"
    with Program(["node", "--input-type=module", "-e", program], cluster) as running:
        assert running.said().startswith("continuing after ")
        assert running.said() == 'continuing after "order 1700"'
        assert running.said() == "(the end)"  # Other examples need its lock.


def test_saves_that_are_not_awaited_come_before_a_load_and_the_end_of_the_hold(cluster):
    program = """
const work = async (lock) => {
  lock.saveCheckpoint('a')
  assert.equal(await lock.loadCheckpoint(), 'a')
  await assert.rejects(lock.saveCheckpoint(7), /must be a string, got number/)
  for (const data of 'bcd') lock.saveCheckpoint(data)
}
await holdfast.withLock('unawaited/lock', work)
await holdfast.withClaim({ names: ['unawaited/claim'] }, work)
await holdfast.once('unawaited/job', { everyMs: 3_600_000 }, work)
for (const name of ['lock', 'claim', 'job']) {
  assert.equal((await holdfast.get(`unawaited/${name}`)).checkpoint.data, 'd')
}
"""
    run(program, cluster)


TYPED = """
import { Holdfast, HoldfastError, LockLost, type LockState } from 'holdfast-locks'

const holdfast = new Holdfast({ url: 'https://locks.example.com' })
const token: number = await holdfast.withLock('a', { mode: 'shared', metadata: 'x' }, async (lock) => lock.token)
const state: LockState = await holdfast.withLock('a', ({ name }) => holdfast.get(name))
const result = await holdfast.once('job', { everyMs: 1000 }, (run) => run.windowMs)
const window: number = result.ran ? result.value : 0
for await (const leader of holdfast.observe('a')) leader?.value.length
await holdfast.lead('a', async (it) => it.saveCheckpoint(state.checkpoint?.data ?? (await it.loadCheckpoint())))
await (await holdfast.claim({ prefix: 'a' })).done().catch((error) => error instanceof LockLost && error.reason)
// @ts-expect-error
await holdfast.lock('a', { ttl: 5 })
// @ts-expect-error
await holdfast.lock('a', { mode: 'read' })
// @ts-expect-error
await holdfast.once('job', {}, () => {})
await holdfast.once('job', { schedule: '0 6 * * *', timezone: 'UTC', retry: true }, () => {})
// @ts-expect-error
await holdfast.once('job', { schedule: '0 6 * * *' }, () => {})
// @ts-expect-error
await holdfast.once('job', { schedule: '0 6 * * *', timezone: 'UTC', everyMs: 1000 }, () => {})
// @ts-expect-error
await holdfast.claim({ prefix: 'a', names: ['b'] })
// @ts-expect-error
await holdfast.withLock('a', (lock) => lock.proclaim('b'))
"""


@needs(lambda: "" if TSC.exists() else "TypeScript is not installed: make browser")
def test_package_has_types_for_all_methods_that_typescript_accepts(tmp_path):
    package = tmp_path / "node_modules/holdfast-locks"
    package.mkdir(parents=True)
    for name in ["package.json", *json.loads(CLIENT.with_name("package.json").read_text())["files"]]:
        shutil.copy(CLIENT.with_name(name), package)
    listing = (
        "import { Holdfast } from 'holdfast-locks'; console.log(...Object.getOwnPropertyNames(Holdfast.prototype))"
    )
    methods = subprocess.check_output(["node", "--input-type=module", "-e", listing], cwd=tmp_path, text=True).split()
    every = f"const all: Record<keyof Holdfast, 1> = {json.dumps(dict.fromkeys(methods[1:], 1))}"
    (tmp_path / "program.mts").write_text(TYPED + every)
    command = [TSC, "--strict", "--noEmit", "--module", "nodenext", "--target", "es2022", "program.mts"]
    checked = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert checked.returncode == 0, checked.stdout


def test_job_whose_grant_arrives_late_in_its_ttl_is_renewed_and_runs(cluster):
    program = """
const realFetch = fetch
let requests = 0
globalThis.fetch = async (url, options) => {
  const response = await realFetch(url, options)
  if (url.endsWith('/v1/once') && ++requests === 1) await sleep(6100)
  return response
}
const options = { everyMs: 3e10, timezone: 'UTC', ttlMs: 9000, waitMs: 5000 }
const { ran } = await holdfast.once('late', options, (run) => run.check())
assert.deepEqual([ran, requests], [true, 1])
"""
    run(program, cluster)


@pytest.mark.parametrize(
    "call",
    [
        "withClaim({ prefix: name, ttlMs }",
        "once(name, { everyMs: 3e10, timezone: 'UTC', ttlMs }",
        "lead(name, { ttlMs }",
    ],
    ids=["claim", "once", "lead"],
)
def test_recipe_survives_a_first_step_that_outlasts_its_ttl(cluster, call):
    program = f"""
import {{ execSync }} from 'node:child_process'
const [name, ttlMs] = ['first-step-{call[:4]}/', 3000]
await holdfast.offer(name + 1)
await holdfast.{call}, () => execSync('sleep 4'))
"""
    run(program, cluster)


def test_lock_survives_consecutive_steps_within_their_limit_but_not_a_longer_one(cluster):
    program = """
import { execSync } from 'node:child_process'
const lock = await holdfast.lock('limited', { ttlMs: 3000, maxStepMs: 4000 })
for (let step = 0; step < 3; step++) {
  execSync('sleep 3.9')
  await lock.confirm()
}
execSync('sleep 11')
assert.equal((await holdfast.get('limited')).held, false)
await assert.rejects(lock.confirm(), LockLost)
await lock.release()
"""
    run(program, cluster)


def test_heartbeats_among_the_events_of_a_long_step_cause_no_loss(cluster):
    program = r"""
const event = (kind, left) => `event: ${kind}\ndata: {"token":1,"secret":"s","expires_in_ms":${left}}\n\n:\n\n`
let write
const body = new ReadableStream({ start: (stream) => (write = (text) => stream.enqueue(Buffer.from(text))) })
globalThis.fetch = async (url) => (url.endsWith('/hold') ? new Response(body) : Response.json({}))
write(event('granted', 60_000))
await holdfast.withLock('a', { ttlMs: 60_000, maxStepMs: Infinity }, () => {
  const start = Date.now
  Date.now = () => start() + 130_000
  for (let left = 80_000; left <= 180_000; left += 20_000) write(event('kept', left))
})
"""
    run(program, cluster)


def test_signal_ends_a_wait_but_not_a_hold_and_other_settings_stay_accepted(cluster):
    program = """
const controller = new AbortController()
await holdfast.withLock('signalled', { signal: controller.signal }, async (lock) => {
  const options = { waitMs: Infinity, signal: AbortSignal.timeout(700) }
  await assert.rejects(holdfast.lock('signalled', options), { name: 'TimeoutError' })
  controller.abort()
  while ((await holdfast.get('signalled')).waiters) await sleep(20)
  assert.equal((await holdfast.get('signalled')).holders[0].token, lock.token)
})
await assert.rejects(holdfast.lock('signalled', { signal: controller.signal }), { name: 'AbortError' })
console.warn = () => {}
await holdfast.withLock('settings with a signal', { signal: 'SIGTERM', maxSteps: 3 }, () => {})
await assert.rejects(holdfast.campaign('a', { signal: controller }), /signal must be an AbortSignal/)
"""
    run(program, cluster)


@pytest.mark.parametrize("delay_ms", [300, 4000], ids=["late", "lost"])
def test_grant_of_an_aborted_wait_is_freed_without_repeating_a_steal_or_a_recipe(cluster, delay_ms):
    program = """
const [send, waits, sent] = [fetch, {}, []]
globalThis.fetch = async (url, request) => {
  const { names, name = names?.[0], wait_ms: wait, steal } = JSON.parse(request.body)
  const response = await send(url, request)
  if (!wait && !steal && !/once|claim|campaign/.test(url)) return response
  sent.push(name)
  waits[name].abort()
  return sleep(delay, response, { signal: request.signal })
}
const calls = {
  shared: (name, options) => holdfast.lock(name, { mode: 'shared', ...options }),
  permits: (name, options) => holdfast.lock(name, { mode: 'permits', capacity: 3, ...options }),
  steal: (name, options) => holdfast.lock(name, { steal: true, ...options }),
  campaign: (name, options) => holdfast.campaign(name, { value: 'a', ...options }),
  once: (name, options) => holdfast.once(name, { everyMs: 3e10, timezone: 'UTC', ...options }, assert.fail),
  claim: (name, options) => holdfast.claim({ names: [name], ...options }),
}
await Promise.all(Object.entries(calls).map(async ([kind, call]) => {
  const name = `aborted-${delay}-${kind}`
  const { signal } = (waits[name] = new AbortController())
  await assert.rejects(call(name, { signal, ttlMs: 3_600_000, waitMs: 5000 }), { name: 'AbortError' })
  while ((await holdfast.get(name)).held) await sleep(100)
}))
assert.deepEqual(sent.sort(), Object.keys(waits).sort())
"""
    run(f"const delay = {delay_ms}{program}", cluster)


def test_claim_that_may_be_aborted_has_its_whole_ttl(cluster):
    program = """
await holdfast.offer('whole/1')
const options = { prefix: 'whole/', ttlMs: 600_000, mayBlock: false, signal: new AbortController().signal }
const { holders } = await holdfast.withClaim(options, () => holdfast.get('whole/1'))
assert.ok(holders[0].remaining_ms > 500_000)
"""
    run(program, cluster)


def test_once_whose_response_is_lost_still_runs_with_a_list_of_routers(cluster):
    """Only the router that has used up the window can repeat its grant."""
    program = """
const [send, first] = [fetch, urls.split(',')[0]]
let faults
globalThis.fetch = async (url, request) => {
  const response = await send(url, request)
  if (url.startsWith(first) && faults-- > 0) throw new Error('the connection broke')
  return response
}
async function ran(name, count) {
  faults = count
  return (await new Holdfast({ url: urls }).once(name, { everyMs: 3e10, timezone: 'UTC' }, () => {})).ran
}
assert.equal(await ran('lost once', 1), true)
assert.equal(await ran('lost once', 0), false)
// The same URL may lead to another router, or to one that has restarted, so its `not-due` proves nothing.
await assert.rejects(ran('lost once', 1), { code: 'outcome-unknown', definite: false })
await assert.rejects(ran('lost for good', Infinity), { code: 'outcome-unknown', definite: false })
"""
    with another_router(cluster) as (_, url):
        run(f"const urls = '{url},{cluster.http_url}'{program}", cluster)


def test_timeout_after_an_outage_reports_the_whole_wait(cluster):
    program = """
const [send, lock] = [fetch, await holdfast.lock('outage')]
let failures = 3
globalThis.fetch = (url, request) => (failures-- > 0 ? Promise.reject(new TypeError('failed')) : send(url, request))
await assert.rejects(holdfast.lock('outage', { waitMs: 1500 }), { code: 'lock-timeout', message: /within 1.5 s/ })
await lock.release()
"""
    run(program, cluster)


def test_acquire_that_finds_no_router_after_a_lost_response_says_so_and_frees_its_grant(cluster):
    program = """
const send = fetch
const faults = [
  async (url, request) => (await send(url, request), Promise.reject(new TypeError('fetch failed'))),
  async () => new Response('', { status: 404 }),
  async () => new Response('', { status: 404 }),
]
globalThis.fetch = (url, request) => ((url.endsWith('/hold') && faults.shift()) || send)(url, request)
await assert.rejects(holdfast.lock('misrouted', { ttlMs: 600_000 }), /HTTP 404.*may have been granted/)
while ((await holdfast.get('misrouted')).held) await sleep(100)
"""
    run(program, cluster)


def test_once_that_may_have_used_up_the_window_does_not_report_a_skip(cluster):
    program = """
const problem = (code, status) => Response.json({ type: `urn:holdfast:error:${code}`, code }, { status })
const job = { everyMs: 3e10, timezone: 'UTC' }
let responses
globalThis.fetch = async () => responses.shift() ?? problem('not-due', 409)
for (const [code, status] of [['outcome-unknown', 503], ['lock-lost', 409]]) {
  responses = [problem(code, status)]
  await assert.rejects(holdfast.once('doubt', job, assert.fail), { code, definite: false })
  responses = [problem(code, status)]
  assert.equal((await holdfast.once('doubt', { ...job, retry: true }, assert.fail)).ran, false)
}
"""
    run(program, cluster)
