"""In Node, a worker thread resumes holds during synchronous steps, so that only a frozen process loses its locks."""

from __future__ import annotations

import signal
import subprocess
import time
from contextlib import ExitStack, contextmanager

import pytest
import trustme

from tests.support.optional import needs
from tests.support.polling import wait_until
from tests.support.ports import free_addresses, free_ports, is_open

from .gateway import MAIN
from .scenario import CLIENTS, Program, another_router, await_free, break_lock, state

pytestmark = [needs("node"), pytest.mark.long]

TTL_S = 4
HEAD = f"""
import {{ Holdfast }} from '{CLIENTS}/javascript/holdfast.mjs'
import assert from 'node:assert/strict'
import {{ readFileSync }} from 'node:fs'
import {{ setTimeout as sleep }} from 'node:timers/promises'
import threads from 'node:worker_threads'
const [holdfast, name, ttlMs] = [new Holdfast(), process.env.NAME, {TTL_S * 1000}]
const block = (ttls) => Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, ttls * ttlMs)
const [started, warnings] = [[], []]
process.on('worker', (worker) => started.push(worker))
console.warn = (text) => warnings.push(text)
const dispatchers = [1, 2].map((version) => Symbol.for(`undici.globalDispatcher.${{version}}`))
const dispatcher = dispatchers.findLast((symbol) => globalThis[symbol])
"""
ALL_KINDS = """
const kinds = (work) => Promise.all([
  holdfast.withLock(`${name}/lock`, { ttlMs }, work),
  holdfast.once(`${name}/once`, { everyMs: 3e10, timezone: 'UTC', ttlMs }, work),
  holdfast.withClaim({ names: [`${name}/claim`], ttlMs }, work),
  holdfast.lead(`${name}/lead`, { ttlMs }, work),
])
const locks = []
kinds(async (lock) => {
  if (locks.push(lock) === 4) {
    console.log('held')
    block(2.2)
    for (const each of locks) each.check()
  }
  while (locks.length < 4) await sleep(10)
}).then(() => console.log('kept'), (error) => console.log(error.message))
"""
LONG_STEP = "await holdfast.withLock(name, { ttlMs }, () => block(2.2))\n"


@pytest.fixture
def name(request):
    return request.node.name


def node(program):
    return ["node", "--input-type=module", "-e", HEAD + program]


def run(program, cluster, name, url="", **variables):
    with Program(node(f"{program}\nconsole.log('ok')"), cluster, url, NAME=name, **variables) as running:
        assert [running.said(), running.said()] == ["ok", "(the end)"]


def assert_only_a_freeze_loses_the_locks(command, cluster, name, url="", **variables):
    with ExitStack() as stack:
        busy, frozen = (
            stack.enter_context(Program(command, cluster, url, NAME=f"{name}/{role}", **variables))
            for role in ("busy", "frozen")
        )
        assert frozen.said() == "held"
        frozen.process.send_signal(signal.SIGSTOP)
        frozen_at = time.monotonic()
        for kind in ("lock", "once", "claim", "lead"):
            assert state(cluster, f"{name}/frozen/{kind}")["held"]
        for kind in ("lock", "once", "claim", "lead"):
            await_free(cluster, f"{name}/frozen/{kind}")
        assert time.monotonic() - frozen_at < 2 * TTL_S + 1
        assert [busy.said() for _ in range(3)] == ["held", "kept", "(the end)"]


@needs("nginx")
def test_long_step_keeps_all_kinds_of_lock_and_a_freeze_loses_them_with_a_private_ca(cluster, name, gateway):
    assert_only_a_freeze_loses_the_locks(node(ALL_KINDS), cluster, name, gateway.url(), **gateway.trust())


@needs("esbuild")
@pytest.mark.parametrize(("form", "file"), [("esm", "bundle.mjs"), ("cjs", "bundle.cjs")])
def test_thread_works_in_a_minified_bundle(cluster, name, tmp_path, form, file):
    options = ["--bundle", "--minify", "--keep-names", "--platform=node", "--target=es2020", f"--format={form}"]
    command = ["esbuild", *options, f"--outfile={file}"]
    subprocess.run(command, input=HEAD + ALL_KINDS, text=True, cwd=tmp_path, check=True)
    assert_only_a_freeze_loses_the_locks(["node", tmp_path / file], cluster, name)


@needs("esbuild")
def test_client_can_be_bundled_for_a_browser_without_warnings():
    command = ["esbuild", "--bundle", "--format=esm", CLIENTS / "javascript/holdfast.mjs"]
    assert subprocess.run(command, capture_output=True, text=True, check=True).stderr == ""


@pytest.mark.parametrize(
    "start",
    ["throw new Error('no threads')", "super('throw new Error(`no threads`)', options)"],
    ids=["at once", "later"],
)
def test_long_step_keeps_its_lock_with_one_warning_if_the_thread_cannot_start(cluster, name, start):
    program = f"""
threads.Worker = class extends threads.Worker {{ constructor(_, options) {{ {start} }} }}
;(await import('node:module')).syncBuiltinESMExports()
{LONG_STEP}
await holdfast.withLock(name, () => {{}})
assert.equal(warnings.length, 1)
assert.match(warnings[0], /no threads.*maxStepMs/)
"""
    run(program, cluster, name)


def test_many_first_holds_cause_no_warning_of_a_leak(cluster, name):
    program = """
// The thread starts slowly, so that all holds wait for it.
threads.Worker = class extends threads.Worker {
  constructor(source, options) { super(`Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 1000);${source}`, options) }
}
;(await import('node:module')).syncBuiltinESMExports()
process.on('warning', (warning) => warnings.push(warning.name))
await Promise.all(Array.from({ length: 20 }, (_, number) => holdfast.withLock(`${name}/${number}`, () => {})))
assert.ok(!warnings.includes('MaxListenersExceededWarning'))
"""  # noqa: E501
    run(program, cluster, name)


def test_thread_that_dies_is_replaced(cluster, name):
    program = """
await holdfast.withLock(name, { ttlMs }, async () => {
  await started[0].terminate()
  block(2.2)
})
await holdfast.lock(name, { ttlMs })
await sleep(ttlMs / 2)
console.log(started.length)
"""
    with Program(node(program), cluster, NAME=name) as running:
        assert running.said() == "2"
        running.process.send_signal(signal.SIGSTOP)
        await_free(cluster, name)


def test_holder_does_without_a_thread_that_dies_and_cannot_be_replaced(cluster, name):
    program = """
await holdfast.withLock(name, { ttlMs }, async () => {
  process.on('worker', (worker) => worker.terminate())
  await started[0].terminate()
  await sleep(2000)
  block(2.2)
})
"""
    run(program, cluster, name)


def test_long_step_keeps_its_lock_if_only_the_programs_dispatcher_reaches_the_router(cluster, name):
    program = f"""
const direct = globalThis[dispatcher]
globalThis[dispatcher] = {{ dispatch: (request, handler) => direct.dispatch({{ ...request, origin: '{cluster.http_url}' }}, handler) }}
{LONG_STEP}
assert.match(warnings.join(), /ECONNREFUSED/)
"""  # noqa: E501
    run(program, cluster, name, f"http://{free_addresses(1)[0]}")


@contextmanager
def gateway_that_requires_a_certificate(folder, router_url):
    ca, (port,) = trustme.CA(), free_ports(1)
    ca.cert_pem.write_to_path(folder / "ca.pem")
    ca.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(folder / "both.pem")
    server = f"""log_format protocol $server_protocol; server {{
        access_log access.log protocol;
        listen 127.0.0.1:{port} ssl http2; ssl_certificate both.pem; ssl_certificate_key both.pem;
        ssl_client_certificate ca.pem; ssl_verify_client on; location / {{ proxy_pass {router_url}; }}
    }}"""
    (folder / "nginx.conf").write_text(MAIN.format(servers=server, router=router_url))
    with subprocess.Popen(["nginx", "-e", "stderr", "-p", folder, "-c", "nginx.conf"]) as nginx:
        try:
            wait_until(lambda: is_open(port), "nginx")
            yield f"https://127.0.0.1:{port}"
        finally:
            nginx.kill()


@needs("nginx")
def test_program_with_a_client_certificate_keeps_its_lock_in_a_long_step_and_uses_http_1(cluster, name, tmp_path):
    program = f"""
const pem = readFileSync('{tmp_path}/both.pem')
globalThis[dispatcher] = new globalThis[dispatcher].constructor({{ connect: {{ cert: pem, key: pem }} }})
{LONG_STEP}
assert.match(warnings.join(), /HTTP 400/)
"""
    with gateway_that_requires_a_certificate(tmp_path, cluster.http_url) as url:
        run(program, cluster, name, url, NODE_EXTRA_CA_CERTS=str(tmp_path / "ca.pem"))
    assert set((tmp_path / "access.log").read_text().split()) == {"HTTP/1.1"}


def test_thread_moves_to_the_next_router_and_reports_why_a_lock_was_lost(cluster, name):
    program = """
const [kept, broken] = [await holdfast.lock(name, { ttlMs }), await holdfast.lock(`${name}/broken`, { ttlMs })]
console.log('held')
block(2.5)
assert.throws(() => broken.check(), { reason: 'forced' })
await kept.confirm()
await Promise.all([kept.release(), broken.release()])
console.log('ok')
"""
    with (
        another_router(cluster) as (router, url),
        Program(node(program), cluster, f"{url},{cluster.http_url}", NAME=name) as running,
    ):
        assert running.said() == "held"
        router.kill()
        break_lock(cluster, f"{name}/broken")
        assert running.said() == "ok"


def test_clients_share_one_thread_that_only_default_holds_start_and_that_skips_preloads(cluster, name, tmp_path):
    (tmp_path / "preload.cjs").write_text("if (!require('node:worker_threads').isMainThread) process.exit(1)")
    program = """
await holdfast.withLock(name, { mayBlock: false }, () => {})
await holdfast.withLock(name, { maxStepMs: 1000 }, () => {})
assert.equal(started.length, 0)
for (let count = 0; count < 5; count++) await new Holdfast().withLock(name, () => {})
assert.deepEqual([started.length, warnings], [1, []])
"""
    run(program, cluster, name, NODE_OPTIONS=f"--require {tmp_path}/preload.cjs")
