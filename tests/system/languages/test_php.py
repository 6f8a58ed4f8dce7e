"""Tests specific to the PHP client in ``clientsdk/languages/php``."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
import time
from pathlib import Path

import httpx
import psutil
import pytest

from holdfast.cluster import LocalCluster, Shape
from tests.support.optional import needs
from tests.support.polling import wait_until
from tests.support.ports import free_ports, is_open
from tests.system.integration.examples import blocks

from .proxy import HoldProxy
from .scenario import PATIENCE_S, Program, await_free, break_lock, php_curl, state
from .test_resources import mount_namespaces

pytestmark = [needs("php", php_curl), pytest.mark.long]

CLIENT = Path(__file__).parents[3] / "clientsdk/languages/php/Holdfast.php"


def test_lock_is_renewed_during_blocking_call_and_released_on_unset(cluster: LocalCluster) -> None:
    program = f"""
require '{CLIENT}';
$lock = (new Holdfast\\Client())->lock('step', ttlMs: 1000, waitMs: 5000);
usleep(1_500_000);
echo $lock->held() ? 'held' : 'lost', "\\n";
usleep(1_100_000);
echo $lock->held() ? 'held' : 'lost', "\\n";
unset($lock);
echo "dropped\\n";
sleep(60);
"""
    with Program(["php", "-r", program], cluster) as running:
        assert [running.said() for _ in range(3)] == ["held", "held", "dropped"]
        await_free(cluster, "step")


def test_loss_during_blocking_call_is_reported_afterwards(cluster: LocalCluster) -> None:
    program = f"""
require '{CLIENT}';
try {{
    (new Holdfast\\Client())->withLock('long', function ($lock) {{
        echo "held $lock->token\\n";
        while ((new Holdfast\\Client())->call('/v1/get', ['name' => 'long'])['held']) usleep(50_000);
    }}, ttlMs: 2000);
}} catch (Holdfast\\LockLost $lost) {{
    echo $lost->getCode(), "\\n";
}}
"""
    with Program(["php", "-r", program], cluster) as running:
        running.token()
        break_lock(cluster, "long")
        assert running.said() == "forced"


def test_child_of_a_killed_script_does_not_keep_its_lock(cluster):
    program = f"""
require '{CLIENT}';
$lock = (new Holdfast\\Client())->lock('orphaned', ttlMs: 120_000);
if (pcntl_fork() === 0) echo $lock->held() ? 'held' : 'not held', "\\n";
sleep(600);
"""
    with Program(["php", "-r", program], cluster) as running:
        assert running.said() == "not held"
        assert state(cluster, "orphaned")["held"]
        os.kill(running.process.pid, signal.SIGKILL)
        await_free(cluster, "orphaned")


def test_lock_survives_child_exit_and_router_restart_during_blocking_call():
    program = f"""
require '{CLIENT}';
$lock = (new Holdfast\\Client())->lock('forked', ttlMs: 10_000);
if (pcntl_fork() === 0) exit;
while (pcntl_wait($status) > 0);
echo "waited\\n";
sleep(12);
echo $lock->held() ? 'held' : 'lost', "\\n";
"""
    with (
        LocalCluster(shape=Shape(1, 1, 1), tls=True) as cluster,
        Program(["php", "-d", f"curl.cainfo={cluster.authority}", "-r", program], cluster) as running,
    ):
        assert running.said() == "waited"
        cluster.router.signal(signal.SIGTERM)
        cluster.router.wait(time.monotonic() + 10)
        cluster.restart_router()
        assert running.said() == "held"


def test_script_reacquires_lock_after_exec(cluster, tmp_path):
    (script := tmp_path / "restart.php").write_text(f"""<?php
require '{CLIENT}';
$lock = (new Holdfast\\Client())->lock('restarted', ttlMs: 120_000, waitMs: 25_000);
echo "held $lock->token\\n";
if ($argc === 1) pcntl_exec(PHP_BINARY, [__FILE__, 'again']);
""")
    with Program(["php", str(script)], cluster) as running:
        assert running.token() < running.token()


def test_helper_survives_the_signals_that_a_worker_handles(cluster):
    program = f"""
require '{CLIENT}';
$lock = (new Holdfast\\Client())->lock('signalled');
foreach ([SIGUSR1, SIGUSR2, SIGQUIT, SIGALRM] as $signal) {{
    pcntl_signal($signal, fn () => null);
    posix_kill(0, $signal);
}}
echo $lock->held() ? 'held' : 'lost', "\\n";
"""
    with Program(["php", "-r", program], cluster) as running:
        assert running.said() == "held"


@pytest.mark.parametrize("helper", ["true", "false"])
def test_lock_survives_consecutive_steps_within_their_limit_but_not_a_longer_one(cluster, helper):
    program = f"""
require '{CLIENT}';
$lock = (new Holdfast\\Client(helper: {helper}))->lock('limited-{helper}', ttlMs: 3000, maxStepMs: 4000);
foreach ([3.9, 3.9, 3.9, 11] as $seconds) {{
    usleep((int) ($seconds * 1e6));
    echo $lock->held() ? 'held' : 'lost', "\\n";
}}
"""
    with Program(["php", "-r", program], cluster) as running:
        assert [running.said() for _ in range(4)] == ["held", "held", "held", "lost"]


@pytest.mark.parametrize("helper", ["true", "false"])
@pytest.mark.parametrize(
    "fields", ["", ", mode: 'permits', permits: 2, capacity: 5, metadata: 'm'"], ids=["lock", "permits"]
)
def test_wait_that_a_signal_handler_ends_leaves_nothing_held(cluster, helper, fields):
    name = f"cancelled-{helper}-{len(fields)}"
    program = f"""
require '{CLIENT}';
pcntl_async_signals(true);
pcntl_signal(SIGALRM, fn () => throw new LogicException());
try {{
    $lock = (new Holdfast\\Client(helper: {helper}))->lock('{name}', ttlMs: 300_000, waitMs: 60_000{fields});
}} catch (LogicException) {{
    echo "cancelled\\n";
}}
sleep(600);
"""
    with HoldProxy(cluster.http_url) as proxy:
        proxy.should_cut = lambda *_, is_request: setattr(proxy.connections[0], "passes_responses", False)
        with Program(["php", "-r", program], cluster, proxy.url) as running:
            wait_until(lambda: state(cluster, name)["held"], "the grant", PATIENCE_S)
            running.process.send_signal(signal.SIGALRM)
            assert running.said() == "cancelled"
            await_free(cluster, name)


@pytest.mark.parametrize("helper", ["true", "false"])
def test_shared_locks_and_permits_are_held_together_up_to_the_capacity(cluster, helper):
    shared, permits = f"php-shared-{helper}", f"php-permits-{helper}"
    program = f"""
require '{CLIENT}';
$holdfast = new Holdfast\\Client(helper: {helper});
$locks = [
    $holdfast->lock('{shared}', mode: 'shared'),
    $holdfast->lock('{shared}', mode: 'shared'),
    $holdfast->lock('{permits}', mode: 'permits', permits: 2, capacity: 3),
    $holdfast->lock('{permits}', mode: 'permits', capacity: 3),
];
try {{
    $holdfast->withLock('{permits}', fn () => print("held\\n"), mode: 'permits', capacity: 3);
}} catch (Holdfast\\HoldfastError $error) {{
    echo $error->getCode(), "\\n";
}}
sleep(600);
"""
    with Program(["php", "-r", program], cluster) as running:
        assert running.said() == "lock-timeout"
        assert [holder["mode"] for holder in state(cluster, shared)["holders"]] == ["shared", "shared"]
        assert sorted(holder["permits"] for holder in state(cluster, permits)["holders"]) == [1, 2]


def test_get_reads_a_free_and_a_held_lock_with_awkward_strings(cluster):
    name, metadata = 'php/../b %2F?"é"', 'event: lost\n\n"\\ 🔒'
    program = f"""
require '{CLIENT}';
[$name, $metadata] = json_decode($argv[1]);
$holdfast = new Holdfast\\Client();
echo json_encode($holdfast->get($name)['holders']), "\\n";
$holdfast->withLock($name, function ($lock) use ($holdfast, $name) {{
    [$holder] = $holdfast->get($name)['holders'];
    echo json_encode([$holder['token'] === $lock->token, $holder['metadata']]), "\\n";
}}, metadata: $metadata);
"""
    with Program(["php", "-r", program, json.dumps([name, metadata])], cluster) as running:
        assert running.said() == "[]"
        assert json.loads(running.said()) == [True, metadata]


def test_invalid_fields_are_refused_at_once(cluster):
    program = f"""
require '{CLIENT}';
$invalid = [['mode' => 'both'], ['permits' => 0], ['capacity' => 3], ['metadata' => str_repeat('x', 1025)]];
foreach ($invalid as $fields) {{
    try {{
        $lock = (new Holdfast\\Client())->lock('php-invalid', 30_000, 600_000, ...$fields);
    }} catch (Holdfast\\HoldfastError $error) {{
        echo $error->status, "\\n";
    }}
}}
"""
    with Program(["php", "-r", program], cluster) as running:
        assert list(iter(running.said, "(the end)")) == ["400"] * 4


def test_retry_gets_the_grant_of_the_first_attempt_with_its_fields(cluster):
    program = f"""
require '{CLIENT}';
$lock = (new Holdfast\\Client())->lock('php-retried', mode: 'permits', permits: 2, capacity: 5, metadata: '0');
echo "held $lock->token\\n";
sleep(600);
"""
    with (
        HoldProxy(cluster.http_url, lose_first=True) as proxy,
        Program(["php", "-r", program], cluster, proxy.url) as running,
    ):
        token = running.token()
        (holder,) = state(cluster, "php-retried")["holders"]
        assert (holder["token"], holder["permits"], holder["metadata"]) == (token, 2, "0")


def test_later_locks_avoid_the_router_that_has_failed_a_helper(cluster):
    program = f"""
require '{CLIENT}';
$holdfast = new Holdfast\\Client();
foreach ([1, 2, 3] as $round) $holdfast->lock('php-listed')->release();
echo json_encode($holdfast->get('php-listed')['held']), "\\n";
"""
    with HoldProxy(cluster.http_url) as silent:
        silent.drop_everything()
        with Program(["php", "-r", program], cluster, f"{silent.url},{cluster.http_url}") as running:
            assert running.said() == "false"
        assert len(silent.connections) == 1


def test_readme_example_prints_the_metadata_of_a_semaphore(cluster):
    example = blocks(CLIENT.with_name("README.md").read_text(), "php")[1]
    with Program(
        ["php", "-r", f"require '{CLIENT}'; $holdfast = new Holdfast\\Client(); {example}"], cluster
    ) as running:
        assert running.said() == "report 7"
        assert running.process.wait(PATIENCE_S) == 0  # Other examples need its permit.


class RetiredProxy(HoldProxy):
    """Once ``is_retired``, it responds as an ingress whose route has been removed."""

    is_retired = False

    def should_cut(self, connection, data, *, is_request):
        if self.is_retired and is_request and data:
            connection.client.sendall(b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n")
            return True
        return super().should_cut(connection, data, is_request=is_request)


@needs("unshare", "mount", mount_namespaces)
def test_holder_follows_its_routers_name_when_the_old_address_responds_with_404(cluster, tmp_path):
    program = f"""
require '{CLIENT}';
$lock = (new Holdfast\\Client())->lock('php-moved', ttlMs: 5000);
echo "held $lock->token\\n";
while ($lock->held()) usleep(50_000);
"""
    hosts = tmp_path / "hosts"
    hosts.write_text("127.0.0.1 locks.test\n")
    prefix = ["unshare", "--mount", "sh", "-c", 'mount --bind "$0" /etc/hosts && exec "$@"', hosts]
    with RetiredProxy(cluster.http_url) as old, HoldProxy(cluster.http_url) as new:
        port = new.forward(cluster.http_url.removeprefix("http://"), "127.0.0.2", int(old.url.rpartition(":")[2]))
        with Program([*prefix, "php", "-r", program], cluster, f"http://locks.test:{port}") as running:
            running.token()
            hosts.write_text("127.0.0.2 locks.test\n")
            old.is_retired = True
            wait_until(lambda: new.resumed or running.has_said_more(), "a resume or a loss", PATIENCE_S)
            assert new.resumed, "the lock was lost"


def helpers(program):
    """Return the program's helper processes, which are in its session but are not its children."""
    found = []
    for process in psutil.process_iter(["cmdline"]):
        if "Helper::serve" in " ".join(process.info["cmdline"] or []):
            with contextlib.suppress(ProcessLookupError):
                found += [process] * (os.getsid(process.pid) == program.process.pid)
    return found


@pytest.mark.parametrize("source", ["phar", "removed", "replaced"])
def test_helper_starts_although_it_cannot_load_the_file_of_the_client(cluster, tmp_path, source):
    copy = shutil.copy(CLIENT, tmp_path)
    hold = f"$lock = (new Holdfast\\Client())->lock('php-{source}'); echo 'held ', $lock->token, PHP_EOL; sleep(600);"
    if source == "phar":
        stub = f"<?php Phar::mapPhar('tool'); require 'phar://tool/Holdfast.php'; {hold} __HALT_COMPILER();"
        build = "$phar = new Phar('tool.phar'); $phar->addFile('Holdfast.php'); $phar->setStub($argv[1]);"
        subprocess.run(["php", "-d", "phar.readonly=0", "-r", build, stub], cwd=tmp_path, check=True)
        command = ["php", (tmp_path / "tool.phar").rename(tmp_path / "tool")]
    else:
        deploy = f"unlink('{copy}');" if source == "removed" else f"file_put_contents('{copy}', '<?php exit;');"
        command = ["php", "-r", f"require '{copy}'; {deploy} {hold}"]
    with Program(command, cluster) as running:
        running.token()
        assert len(helpers(running)) == 1


def lock_and_report(name):
    return f"""
require '{CLIENT}';
try {{
    $lock = (new Holdfast\\Client())->lock('{name}', waitMs: 600_000);
    echo "held $lock->token\\n";
    fgets(STDIN);
    $lock->check();
}} catch (Holdfast\\HoldfastError $error) {{
    echo $error->getCode(), ': ', $error->getMessage(), "\\n";
}}
"""


@pytest.mark.parametrize(("limit", "warnings"), [("null", 1), ("1000", 0)])
def test_script_without_proc_open_gets_its_locks_and_one_warning_unless_it_limits_its_steps(cluster, limit, warnings):
    program = f"""
require '{CLIENT}';
set_error_handler(fn () => error_reporting() & E_WARNING && exit(1));
foreach ([1, 2] as $turn) {{
    (new Holdfast\\Client())->withLock('php-hosted', fn () => print($turn), maxStepMs: {limit});
}}
"""
    command = ["php", "-d", "disable_functions=proc_open", "-r", program]
    variables = os.environ | cluster.environment
    done = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=PATIENCE_S, check=True)
    assert (done.stdout, done.stderr.count("proc_open is disabled. Set maxStepMs")) == ("12", warnings)


def test_web_server_needs_no_helper_and_logs_no_warning(cluster, tmp_path):
    (tmp_path / "index.php").write_text(
        f"<?php require '{CLIENT}'; (new Holdfast\\Client())->withLock('php-web', fn () => print('held'));"
    )
    (port,) = free_ports(1)
    settings = ["-d", "disable_functions=proc_open", "-d", f"error_log={tmp_path}/log"]
    with Program(["php", *settings, "-S", f"127.0.0.1:{port}", "-t", tmp_path], cluster):
        wait_until(lambda: is_open(port), "PHP's web server", PATIENCE_S)
        assert httpx.get(f"http://127.0.0.1:{port}", timeout=PATIENCE_S).text == "held"
    assert not (tmp_path / "log").exists()


@pytest.mark.parametrize("function", ["proc_close", "readlink"])
def test_disabled_function_that_the_helper_needs_is_an_error(cluster, tmp_path, function):
    (tmp_path / "php.ini").write_text(f"disable_functions={function}\n")
    with Program(["php", "-c", tmp_path / "php.ini", "-r", lock_and_report("php-disabled")], cluster) as running:
        assert re.match(f"no-helper: .*{function}.*helper: false", running.said())
    assert not state(cluster, "php-disabled")["held"]


def test_death_of_the_helper_is_reported_to_a_waiter_and_a_holder(cluster):
    command = ["php", "-r", lock_and_report("php-bereft")]
    with Program(command, cluster, stdin=subprocess.PIPE) as holder:
        holder.token()
        with Program(command, cluster) as waiter:
            wait_until(lambda: state(cluster, "php-bereft")["waiters"], "the waiter", PATIENCE_S)
            helpers(waiter)[0].kill()
            assert waiter.said().startswith("no-helper: ")
        helpers(holder)[0].kill()
        holder.send("check")
        assert holder.said().startswith("disconnected: ")


@pytest.mark.parametrize("array", ["_ENV", "_SERVER"])
def test_variables_that_are_only_in_an_array_reach_the_client_and_its_helper(company, array):
    variables = company.environment | {"HOLDFAST_PROCESS": "program=billing"}
    program = f"""
require '{CLIENT}';
${array} = json_decode($argv[1], true) + ${array};
$holdfast = new Holdfast\\Client();
$holdfast->withLock('dotenv', fn () => print($holdfast->get('dotenv')['holders'][0]['process']['program']));
"""
    command = ["php", "-r", program, json.dumps(variables)]
    assert subprocess.check_output(command, env={"PATH": os.environ["PATH"]}, timeout=PATIENCE_S) == b"billing"


def test_request_header_sets_no_variable(tmp_path):
    (tmp_path / "index.php").write_text(f"""<?php
require '{CLIENT}';
try {{ new Holdfast\\Client(); }} catch (InvalidArgumentException $error) {{ echo $error->getMessage(); }}
""")
    command, environment = ["php", "-S", "127.0.0.1:0", "-t", tmp_path], {"PATH": os.environ["PATH"]}
    with subprocess.Popen(command, env=environment, stderr=subprocess.PIPE, text=True) as server:
        try:
            url = re.search(r"http://[\d.:]+", server.stderr.readline())[0]
            headers = {"Holdfast-Http-Url": url, "HOLDFAST_HTTP_URL": url}
            assert "it is not set" in httpx.get(url, headers=headers, trust_env=False).text
        finally:
            server.kill()
