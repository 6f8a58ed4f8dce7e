"""The PHP client's helper process between two locks: its reuse, forks, signals, and what it must not keep."""

from __future__ import annotations

import fcntl
import signal
import subprocess
import time

import pytest

import holdfast.sync
from tests.support.optional import needs
from tests.support.polling import wait_until

from .proxy import HoldProxy
from .scenario import PATIENCE_S, Program, await_free, break_lock, php_curl, state
from .test_php import CLIENT, helpers
from .test_resources import mount_namespaces

pytestmark = [needs("php", php_curl), pytest.mark.long]

PRELUDE = """
set_error_handler(fn ($level, $message) => error_reporting() & $level && exit("$message\\n"));
pcntl_async_signals(true);
$holdfast = new Holdfast\\Client();
function say($line) { echo "$line\\n"; }
function pause() { say('paused'); fgets(STDIN); }
function cycle($name = '') { $GLOBALS['holdfast']->withLock(NAME . $name, fn () => null); }
"""


@pytest.fixture
def name(request):
    return request.node.name


@pytest.fixture
def run(cluster, name, tmp_path):
    """Return a function that starts a script. Its idle helpers wait for ever, so that their timeout hides no fault."""
    source = CLIENT.read_text()
    assert "IDLE_MS = 5000;" in source

    def start(script, *url, idle_ms="INF", prefix=(), options=()):
        (client := tmp_path / CLIENT.name).write_text(source.replace("IDLE_MS = 5000;", f"IDLE_MS = {idle_ms};"))
        program = f"require '{client}'; const NAME = '{name}'; {PRELUDE} {script}"
        return Program([*prefix, "php", *options, "-r", program], cluster, *url, stdin=subprocess.PIPE)

    return start


def paused_helpers(running, count):
    """Wait until the script has paused and has that many helpers, and return them."""
    assert running.said() == "paused"
    wait_until(lambda: len(helpers(running)) == count, f"{count} helpers", PATIENCE_S)
    return set(helpers(running))


def test_one_helper_serves_many_clients_and_outlasts_refusals_and_losses(run, cluster, name):
    script = """
$lock = $holdfast->lock(NAME); pause();
say($lock->held() ? 'held' : 'lost');
while ($lock->held()) usleep(10_000);
$lock->release();
try {
    $holdfast->withLock(NAME, fn () => null, mode: 'both');
} catch (Holdfast\\HoldfastError $error) {
    say($error->status);
}
for ($n = 0; $n < 20; $n++) ($clients[] = new Holdfast\\Client())->withLock(NAME, fn () => null);
$next = $holdfast->lock(NAME);
$lock->release();
say(json_encode([$lock->held(), $next->held(), $next->token > $lock->token]));
pause();
"""
    with run(script) as running:
        first = paused_helpers(running, 1)
        running.send("")
        assert running.said() == "held"
        break_lock(cluster, name)
        assert [running.said(), running.said()] == ["400", "[false,true,true]"]
        assert paused_helpers(running, 1) == first


def test_nested_locks_leave_two_helpers_and_reuse_them(run):
    script = """
$locks = array_map(fn ($n) => $holdfast->lock(NAME . $n), range(1, 5));
if (pcntl_fork() === 0) sleep(600);
$locks = null; pause();
$holdfast->withLock(NAME, fn () => $holdfast->withLock(NAME . 1, pause(...)));
"""
    with run(script) as running:
        idle = paused_helpers(running, 2)
        running.send("")
        assert paused_helpers(running, 2) == idle


def test_idle_helper_ends_after_its_time_and_locks_around_that_moment_succeed(run):
    with run("foreach (range(15, 35) as $ms) { cycle(); usleep($ms * 1000); } pause();", idle_ms=1) as running:
        paused_helpers(running, 0)


@pytest.mark.parametrize("fork", ["", "if (pcntl_fork() === 0) sleep(600);"], ids=["alone", "forked"])
@pytest.mark.parametrize("lock", ["", "$lock = $holdfast->lock(NAME, ttlMs: 300_000);"], ids=["idle", "holding"])
@pytest.mark.parametrize(
    "end",
    ["exit;", "posix_kill(getmypid(), SIGKILL);", "pcntl_exec('/bin/sleep', ['600']);"],
    ids=["exit", "kill", "exec"],
)
def test_reused_helper_and_its_lock_end_with_the_script(run, cluster, name, fork, lock, end):
    with run(f"cycle(); {fork} {lock} pause(); {end}") as running:
        paused_helpers(running, 1)
        running.send("")
        wait_until(lambda: not helpers(running), "the helper's end", PATIENCE_S)
        assert not state(cluster, name)["held"]


@pytest.mark.parametrize("lock", ["", "$outer = $holdfast->lock(NAME); cycle('inner');"], ids=["idle", "holding"])
@pytest.mark.parametrize("survivor", ["parent", "child"])
def test_parent_and_child_both_lock_after_a_fork_and_either_exits_first(run, lock, survivor):
    script = f"""
cycle(); {lock}
[$mine, $theirs] = stream_socket_pair(STREAM_PF_UNIX, STREAM_SOCK_STREAM, 0);
$role = pcntl_fork() ? 'parent' : 'child';
for ($n = 0; $n < 20; $n++) cycle($role);
$own = $holdfast->lock(NAME . $role);
if ($role !== '{survivor}') exit;
fclose($theirs);
fread($mine, 1);
say(json_encode([$own->held(), isset($outer) && $outer->held()]));
$own->release();
cycle('parent'); cycle('child');
say('done');
"""
    with run(script) as running:
        assert running.said() == ("[true,true]" if lock and survivor == "parent" else "[true,false]")
        assert running.said() == "done"
        wait_until(lambda: not helpers(running), "the helpers' end", PATIENCE_S)


def test_cancelled_wait_leaves_the_queue_although_a_child_has_the_helpers_socket(run, cluster, name):
    script = """
$lock = $holdfast->lock(NAME);
cycle('other');
if (pcntl_fork() === 0) sleep(600);
pcntl_signal(SIGALRM, fn () => throw new LogicException());
try { $holdfast->withLock(NAME, fn () => null, waitMs: 600_000); } catch (LogicException) { pause(); }
"""
    with run(script) as running:
        wait_until(lambda: state(cluster, name)["waiters"], "the waiter", PATIENCE_S)
        running.process.send_signal(signal.SIGALRM)
        paused_helpers(running, 1)
        assert not state(cluster, name)["waiters"]


def test_helper_survives_signals_to_the_group_while_idle_and_while_holding(run):
    script = """
function signal() {
    foreach ([SIGINT, SIGTERM, SIGHUP] as $signal) {
        pcntl_signal($signal, fn () => null);
        posix_kill(0, $signal);
    }
}
cycle(); pause();
signal();
$holdfast->withLock(NAME, signal(...));
pause();
"""
    with run(script) as running:
        first = paused_helpers(running, 1)
        running.send("")
        assert paused_helpers(running, 1) == first


AS_PROCESS_1 = ["unshare", "--pid", "--fork", "--mount-proc"]


@pytest.mark.parametrize(
    "prefix", [[], pytest.param(AS_PROCESS_1, marks=needs("unshare", mount_namespaces))], ids=["ordinary", "process 1"]
)
def test_script_that_waits_for_all_its_children_sees_no_idle_helper(run, prefix):
    script = """
pcntl_signal(SIGCHLD, function () { while (pcntl_wait($status, WNOHANG) > 0); });
cycle(); cycle();
pcntl_signal(SIGCHLD, SIG_DFL);
if (($child = pcntl_fork()) === 0) exit;
say(json_encode([pcntl_wait($status) === $child, pcntl_wait($status)]));
cycle();
say('done');
"""
    with run(script, prefix=prefix) as running:
        assert [running.said(), running.said()] == ["[true,-1]", "done"]


@needs("unshare", mount_namespaces)
def test_process_1_that_cannot_wait_for_children_reuses_its_helper(run):
    options = ["-d", "disable_functions=pcntl_wait"]
    with run("cycle(); pause(); cycle(); pause();", prefix=AS_PROCESS_1, options=options) as running:
        first = paused_helpers(running, 1)
        running.send("")
        assert paused_helpers(running, 1) == first


@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "stopped"])
def test_idle_helper_that_does_not_respond_is_replaced(run, fault):
    with run("cycle(); pause(); cycle(); say('done'); fgets(STDIN);") as running:
        (helper,) = paused_helpers(running, 1)
        helper.send_signal(fault)
        running.send("")
        assert running.said() == "done"
        if fault == signal.SIGSTOP:
            helper.resume()
        wait_until(lambda: helper not in helpers(running), "the old helper's end", PATIENCE_S)


def test_check_that_a_handler_interrupts_with_a_release_gets_no_reply_of_the_next_lock(run):
    script = """
$lock = $holdfast->lock(NAME); pause();
pcntl_signal(SIGALRM, function () use ($lock, &$next) {
    say('handling');
    $lock->release();
    $next = $GLOBALS['holdfast']->lock(NAME, waitMs: 10_000);
});
pcntl_alarm(1);
say(json_encode([$lock->held(), $next->held()]));
"""
    with run(script) as running:
        (helper,) = paused_helpers(running, 1)
        helper.suspend()
        running.send("")
        assert running.said() == "handling"
        helper.resume()
        assert running.said() == "[false,true]"


@pytest.mark.parametrize(("files", "idle"), [(30, 1), (200, 0)])
def test_idle_helper_keeps_no_file_of_the_script_open(run, tmp_path, files, idle):
    script = f"""
foreach (range(1, {files}) as $n) flock($files[] = fopen("{tmp_path}/$n.lock", 'c'), LOCK_EX);
cycle();
$files = null;
say('paused');
fclose(STDOUT);
sleep(600);
"""
    with run(script, prefix=["sh", "-c", 'ulimit -n 256 && exec "$@"', "sh"]) as running:
        paused_helpers(running, idle)
        for number in range(1, files + 1):
            with (tmp_path / f"{number}.lock").open() as file:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        assert running.said() == "(the end)"


def test_reused_helper_takes_the_urls_and_the_key_of_each_client(run, cluster):
    with HoldProxy(cluster.http_url) as proxy:
        script = f"""
$listed = new Holdfast\\Client('{proxy.url}/missing,' . getenv('HOLDFAST_HTTP_URL'));
$listed->withLock(NAME, pause(...));
cycle();
try {{
    (new Holdfast\\Client(key: getenv('HOLDFAST_API_KEY') . 'x'))->withLock(NAME, fn () => null);
}} catch (Holdfast\\HoldfastError $error) {{
    say($error->status);
}}
cycle(); pause();
"""
        proxy.should_cut = lambda *_, is_request: True
        with run(script) as running:
            first = paused_helpers(running, 1)
            running.send("")
            assert running.said() == "401"
            assert paused_helpers(running, 1) == first
        assert len(proxy.connections) == 1


def test_reused_helper_trusts_only_the_current_ca(run, company):
    variables = "".join(f"putenv('{key}'); $_ENV['{key}'] = '{value}';" for key, value in company.environment.items())
    script = f"""
{variables}
$holdfast = new Holdfast\\Client();
cycle(); pause();
$_ENV['HOLDFAST_CA'] = '';
try {{ cycle(); }} catch (Holdfast\\HoldfastError $error) {{ say($error->getMessage()); }}
pause();
"""
    with run(script) as running:
        first = paused_helpers(running, 1)
        running.send("")
        assert "failed the check of its certificate" in running.said()
        assert paused_helpers(running, 1) == first


@pytest.mark.parametrize(
    "change",
    ["putenv('no_proxy=*');", "chdir('/');", "$_ENV['HOLDFAST_PROCESS'] = 'none';"],
    ids=["variable", "directory", "description"],
)
def test_helper_is_replaced_when_a_new_one_would_inherit_something_else(run, change):
    with run(f"cycle(); pause(); {change} cycle(); pause();") as running:
        first = paused_helpers(running, 1)
        running.send("")
        assert paused_helpers(running, 1) != first


def test_step_limit_applies_to_its_own_lock_in_a_reused_helper(run, cluster, name):
    script = """
cycle();
$lock = $holdfast->lock(NAME, ttlMs: 2000, maxStepMs: 100); pause();
$lock->release();
$holdfast->withLock(NAME, fn () => sleep(5), ttlMs: 2000);
say('kept');
"""
    with run(script) as running:
        paused_helpers(running, 1)
        running.process.send_signal(signal.SIGSTOP)
        await_free(cluster, name)
        running.process.send_signal(signal.SIGCONT)
        running.send("")
        assert running.said() == "kept"


def test_stopped_script_loses_its_lock_and_learns_of_it(run, cluster, name):
    script = "$lock = $holdfast->lock(NAME, ttlMs: 2000); pause(); say($lock->held() ? 'held' : 'lost');"
    with run(script) as running:
        paused_helpers(running, 1)
        running.process.send_signal(signal.SIGSTOP)
        await_free(cluster, name)
        running.process.send_signal(signal.SIGCONT)
        running.send("")
        assert running.said() == "lost"


@pytest.mark.parametrize("outlasts_wait", [False, True])
def test_script_that_was_stopped_in_the_queue_starts_no_work_with_its_expired_grant(run, cluster, name, outlasts_wait):
    wait_s = 8 if outlasts_wait else 60
    script = f"""
try {{ $holdfast->withLock(NAME, fn ($lock) => say($lock->token), ttlMs: 2000, waitMs: {1000 * wait_s}); }}
catch (Holdfast\\LockLost) {{ say('lost'); }}
"""
    with holdfast.sync.connect(cluster.url, cluster.api_key) as client:
        rival = client.lock(name, wait=PATIENCE_S).acquire()
        with run(script) as running:
            wait_until(lambda: state(cluster, name)["waiters"], "a waiter", PATIENCE_S)
            running.process.send_signal(signal.SIGSTOP)
            rival.release()
            with client.lock(name, wait=PATIENCE_S) as later:
                newest = later.token
            time.sleep(wait_s if outlasts_wait else 0)  # The script stays stopped until its wait is over.
            running.process.send_signal(signal.SIGCONT)
            line = running.said()
            # A helper that noticed the stop before the grant requests the lock again, even after the wait.
            assert (outlasts_wait and line == "lost") or int(line) > newest


def test_check_that_a_stop_interrupts_reports_the_loss_in_the_meantime(run, cluster, name):
    script = """
        $lock = $holdfast->lock(NAME, ttlMs: 6000);
        pause();
        pcntl_signal(SIGALRM, function () { say('stopping'); posix_kill(getmypid(), SIGSTOP); });
        pcntl_alarm(1);
        say($lock->held() ? 'held' : 'lost');
    """
    with run(script) as running, holdfast.sync.connect(cluster.url, cluster.api_key) as client:
        (helper,) = paused_helpers(running, 1)
        helper.suspend()  # This keeps the script inside its check until the alarm.
        running.send("")
        assert running.said() == "stopping"
        helper.resume()
        with client.lock(name, wait=PATIENCE_S):
            running.process.send_signal(signal.SIGCONT)
            assert running.said() == "lost"


def test_script_keeps_its_lock_through_a_short_stop(run):
    script = "$holdfast->withLock(NAME, function () { pause(); sleep(8); }, ttlMs: 6000); say('kept');"
    with run(script) as running:
        paused_helpers(running, 1)
        running.process.send_signal(signal.SIGSTOP)
        time.sleep(1)  # the length of the stop
        running.process.send_signal(signal.SIGCONT)
        running.send("")
        assert running.said() == "kept"


def test_lock_that_php_destroys_after_its_helper_is_free_when_the_script_has_exited(run, cluster, name):
    with run("cycle(); $lock = $alias = $holdfast->lock(NAME); say('exiting');") as running:
        assert [running.said(), running.said()] == ["exiting", "(the end)"]
        assert running.process.wait(PATIENCE_S) == 0
        assert not state(cluster, name)["held"]
