"""Tests of the shell client in ``clientsdk/languages/shell``."""

from __future__ import annotations

import contextlib
import os
import shlex
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest

from holdfast.cluster import LocalCluster
from tests.cli.processes import gone
from tests.support.optional import needs
from tests.support.polling import wait_until

from .proxy import HoldProxy
from .scenario import PATIENCE_S, Program, await_free, break_lock, state

pytestmark = pytest.mark.long

CLIENT = Path(__file__).parents[3] / "clientsdk/languages/shell/holdfast.sh"
LOCK_VARIABLES = ["HOLDFAST_LOCK_NAME", "HOLDFAST_LOCK_TOKEN", "HOLDFAST_LOCK_ID"]


@needs("curl")
def test_wrapper_preserves_stdin_and_exit_code_and_releases_immediately(cluster: LocalCluster) -> None:
    script = f"""
set -eu
. {CLIENT}
echo input | holdfast_lock code -- cat
holdfast_lock code -- sh -c 'exit 7' || echo $?
holdfast_lock code -- sh -c '. {CLIENT}; holdfast_lock code -- true || echo $?'
holdfast_lock '' -- true || echo $?
holdfast_lock code true || echo $?
"""
    for shell in ("sh", "bash"):
        with Program([shell, "-c", script], cluster) as program:
            assert [program.said() for _ in range(6)] == ["input", "7", "75", "69", "64", "(the end)"]


@needs("curl")
def test_command_is_stopped_when_script_is_terminated(cluster: LocalCluster) -> None:
    script = f". {CLIENT}; holdfast_lock told -- sh -c 'echo held $HOLDFAST_TOKEN; exec sleep 60'"
    with Program(["sh", "-c", script], cluster) as program:
        program.token()
        os.killpg(program.process.pid, signal.SIGTERM)
        assert program.said() == "(the end)", "nothing is left that could say more"
        await_free(cluster, "told")


def job_of(name, command):
    return ["sh", "-c", f". {CLIENT}; holdfast_lock {name} --ttl 120 -- sh -c {shlex.quote(command)}; echo $?"]


@needs("curl")
@pytest.mark.parametrize("wrapper", ["timeout 600", "setsid -f", "env -i setsid"])
def test_loss_stops_descendants_in_other_process_groups(cluster, wrapper):
    name = f"descendant-{len(wrapper)}"
    command = f"""{wrapper} sh -c 'echo $$; exec sleep 600'; sleep 600"""
    with Program(job_of(name, command), cluster) as program:
        pid = int(program.said())
        break_lock(cluster, name)
        await_free(cluster, name)
        assert gone(pid)
        assert program.said() == "143"


@needs("curl")
def test_lock_is_kept_after_a_signal_until_the_last_descendant_has_ended(cluster):
    command = """timeout 600 sh -c 'trap "echo told" TERM; echo $$; while :; do sleep 0.05; done'; echo finished"""
    with Program(job_of("slow", command), cluster) as program:
        pid = int(program.said())
        try:
            os.killpg(program.process.pid, signal.SIGTERM)
            assert program.said() == "told"
            with Program(["sh", "-c", f". {CLIENT}; holdfast_lock slow --wait 1 -- true"], cluster) as second:
                assert second.process.wait(PATIENCE_S) == 75
        finally:
            os.kill(pid, signal.SIGKILL)
        await_free(cluster, "slow")


@needs("curl")
@pytest.mark.parametrize("shell", ["sh", "bash"])
def test_job_inherits_the_variables_of_the_caller_but_none_internal_to_the_client(cluster, shell):
    script = f"""
. {CLIENT}
export secret='my "own"' token=mine name=
set -a
holdfast_lock variables-{shell} -- sh -c 'echo "$secret/$token/$name/${{id-unset}}"; env | grep -c hfh1_'
"""
    with Program([shell, "-c", script], cluster) as program:
        assert [program.said(), program.said()] == ['my "own"/mine//unset', "0"]


@needs("curl")
def test_router_address_that_contains_a_status_code_is_not_taken_for_a_refusal(cluster, tmp_path):
    # This curl reports another address than the one that it has used, and never connects to that address.
    (tmp_path / "curl").write_text(f"""#!/bin/sh
for word; do
  shift
  case $word in
    --resolve | '*:'*) ;;
    *remote_ip*) set -- "$@" '\\nstatus: %{{http_code}}\\naddress: 443:2001:db8:403::1\\n' ;;
    *) set -- "$@" "$word" ;;
  esac
done
exec {shutil.which("curl")} "$@"
""")
    (tmp_path / "curl").chmod(0o755)
    done = run(cluster, "sh", f"PATH={tmp_path}:$PATH; holdfast_lock address --ttl 4 -- sleep 5")
    assert (done.returncode, done.stderr) == (0, "")


@needs("curl")
def test_secrets_are_not_among_the_arguments_of_curl(cluster, tmp_path):
    (tmp_path / "curl").write_text(f'#!/bin/sh\necho "$@" >>{tmp_path}/arguments\nexec {shutil.which("curl")} "$@"\n')
    (tmp_path / "curl").chmod(0o755)
    script = f"PATH={tmp_path}:$PATH; . {CLIENT}; holdfast_lock arguments --ttl 120 -- true; echo $?"
    with Program(["sh", "-c", script], cluster) as program:
        assert program.said() == "0"
    await_free(cluster, "arguments")
    arguments = (tmp_path / "arguments").read_text()
    assert "/v1/release" in arguments
    assert not [word for word in ("hfh1_", "hf1_", "Idempotency-Key", cluster.api_key) if word in arguments]


@needs("curl")
@pytest.mark.long
def test_lost_lock_is_not_released_while_a_process_survives_the_signals(cluster):
    script = f"""
. {CLIENT}
_holdfast_signal() {{ _holdfast_find; }} # Signals have no effect, as on a process of another user.
holdfast_lock survivor --ttl 120 -- sh -c 'echo $$; exec sleep 600'
echo $?
"""
    with Program(["sh", "-c", script], cluster) as program:
        pid = int(program.said())
        try:
            break_lock(cluster, "survivor")
            assert program.said() == "143"
            assert state(cluster, "survivor")["holders"]
        finally:
            os.kill(pid, signal.SIGKILL)


@needs("curl")
@pytest.mark.parametrize("wrapper", ["exec", "timeout 600"])
def test_job_is_killed_with_its_supervisor(cluster, wrapper):
    command = f"{wrapper} sh -c 'echo $$; exec sleep 600'; echo finished"
    with Program(job_of(f"killed-{len(wrapper)}", command), cluster) as program:
        pid = int(program.said())
        os.killpg(program.process.pid, signal.SIGKILL)
        wait_until(lambda: gone(pid), "the job to end", PATIENCE_S)


@needs("curl")
def test_repeated_signals_do_not_release_the_lock_while_a_descendant_runs(cluster, tmp_path):
    """A signal interrupts every scan for the job's processes except the first."""
    (tmp_path / "cat").write_text(
        f"#!/bin/sh\n[ -s {tmp_path}/scans ] && kill -s TERM $$\n"
        f'echo >>{tmp_path}/scans\nexec {shutil.which("cat")} "$@"\n'
    )
    (tmp_path / "cat").chmod(0o755)
    (scans := tmp_path / "scans").touch()
    shell, flag, script = job_of("twice", """sh -c 'trap "" TERM; echo $$; exec sleep 600'; echo finished""")
    with Program([shell, flag, f"PATH={tmp_path}:$PATH; {script}"], cluster) as program:
        pid = int(program.said())
        try:
            os.killpg(program.process.pid, signal.SIGTERM)
            wait_until(lambda: scans.stat().st_size > 5, "several searches", PATIENCE_S)
            assert state(cluster, "twice")["held"]
        finally:
            os.kill(pid, signal.SIGKILL)
        await_free(cluster, "twice")


@needs("curl")
def test_loss_stops_a_process_whose_main_thread_has_ended(cluster):
    source = (
        "import ctypes, os, threading, time; threading.Thread(target=time.sleep, args=[600]).start(); "
        "print(os.getpid(), flush=True); ctypes.CDLL(None).pthread_exit(0)"
    )
    with Program(job_of("threads", shlex.join([sys.executable, "-c", source]) + " & wait"), cluster) as program:
        pid = int(program.said())
        try:
            wait_until(lambda: gone(pid), "the main thread to end", PATIENCE_S)
            break_lock(cluster, "threads")
            assert [program.said(), program.said()] == ["143", "(the end)"]
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)


def run(cluster, shell, script, **variables):
    environment = {"PATH": os.environ["PATH"], **cluster.environment, **variables}
    words = [shell, "-c", f". {CLIENT}\n{script}"]
    return subprocess.run(words, env=environment, capture_output=True, text=True, timeout=PATIENCE_S, check=False)


@needs("curl")
@pytest.mark.parametrize(
    ("shell", "setup"),
    [("sh", "set -a"), ("bash", "my-step() { :; }; export -f my-step; set -eu; export SHELLOPTS; declare -i key=1")],
)
def test_job_gets_exactly_the_environment_of_the_caller(cluster, shell, setup):
    script = f"{setup}; export IFS=:; readonly name=a directory=b; env -0; printf '\\1'; holdfast_lock exact -- env -0"
    done = run(cluster, shell, script, end="line\n", HOLDFAST_HTTP_URL=f"{cluster.http_url}/", **{"app.mode": "1"})
    before, after = (set(part.split("\0")) for part in done.stdout.split("\1"))
    changed = {each.partition("=")[0].partition("_JOB_")[0] for each in before ^ after}
    assert changed - {"_", "SHLVL"} == {"HOLDFAST", "HOLDFAST_TOKEN", *LOCK_VARIABLES}, done.stderr


@needs("curl")
def test_job_gets_the_variables_that_the_command_sets(cluster):
    done = run(cluster, "sh", f"holdfast_lock 'a $b' -- printenv HOLDFAST_TOKEN {' '.join(LOCK_VARIABLES)}")
    token, name, lock_token, lock_id = done.stdout.splitlines()
    assert (name, int(lock_token), lock_id[:4]) == ("a $b", int(token), "hf1_")


@needs("curl")
def test_curlrc_is_ignored(cluster, tmp_path):
    (tmp_path / ".curlrc").write_text(f"output = {tmp_path}/response\n")
    done = run(cluster, "sh", "holdfast_lock curlrc -- echo done", HOME=str(tmp_path))
    assert (done.stdout, done.stderr) == ("done\n", "")


@needs("curl", "busybox")
@pytest.mark.parametrize("shell", ["sh", "bash", "busybox"])
def test_private_ca_leaves_no_file_behind(company, tmp_path, shell):
    (temporary := tmp_path / "tmp").mkdir()
    path = os.environ["PATH"]
    if shell == "busybox":
        for name in ("sh", "cat", "grep", "mktemp", "timeout", "env", "awk"):
            (tmp_path / name).symlink_to(shutil.which("busybox"))
        shell, path = "sh", f"{tmp_path}:{path}"
    script = "holdfast_lock tidy -- true; echo $?; HOLDFAST_API_KEY=hf_a_b; holdfast_lock tidy -- true; echo $?"
    done = run(company, shell, script, PATH=path, TMPDIR=str(temporary))
    assert (done.stdout, list(temporary.iterdir())) == ("0\n69\n", []), done.stderr


@needs("curl")
@pytest.mark.parametrize(("option", "ttl_ms"), [("--ttl 030", 30_000), ("--ttl=08", 8000), ("--ttl '\"9\"\r'", 9000)])
def test_seconds_are_decimal(cluster, tmp_path, option, ttl_ms):
    (tmp_path / "curl").write_text(f'#!/bin/sh\necho "$@" >>{tmp_path}/arguments\nexec {shutil.which("curl")} "$@"\n')
    (tmp_path / "curl").chmod(0o755)
    assert (
        run(cluster, "sh", f"PATH={tmp_path}:$PATH; holdfast_lock decimal {option} --wait 09 -- true").returncode == 0
    )
    assert f'"ttl_ms": {ttl_ms},' in (tmp_path / "arguments").read_text()


@needs("curl")
@pytest.mark.parametrize(
    ("arguments", "code", "words"),
    [
        ("a --ttl 1.5", 64, "--ttl must be a whole number of seconds, got '1.5'"),
        ("a --shared", 64, "usage: holdfast_lock NAME"),
        ("--wait=5", 64, "NAME must come first, got the option --wait"),
        ("a --wait 5m", 64, "--wait must be a whole number of seconds, got '5m'"),
        ('a --ttl "$HOLDFAST_API_KEY"', 64, "got an API key"),
        ("'a\n'", 64, "control characters"),
        (r"'C:\new\cache' --ttl 99999999999", 69, r"holdfast: C:\new\cache: {"),
    ],
)
def test_invalid_argument_is_refused_with_its_cause(cluster, arguments, code, words):
    done = run(cluster, "sh", f"holdfast_lock {arguments} -- true")
    assert (done.returncode, words in done.stderr) == (code, True), done.stderr


@needs("curl")
@pytest.mark.parametrize(("shell", "stop"), [("sh", signal.SIGSTOP), ("bash", signal.SIGTSTP)])
def test_job_keeps_its_lock_while_the_script_is_stopped_and_still_ends_at_a_loss(cluster, shell, stop):
    name = f"stopped-{shell}"
    script = f". {CLIENT}; holdfast_lock {name} --ttl 5 -- sh -c 'echo $$; exec sleep 600'; exit $?"
    # Linux ignores SIGTSTP in a process group that has no parent in its session.
    options = {"env": {**os.environ, **cluster.environment}, "stdout": subprocess.PIPE, "process_group": 0}
    with subprocess.Popen([shell, "-c", script], **options) as process:
        try:
            job = int(process.stdout.readline())
            os.killpg(process.pid, stop)
            time.sleep(11)
            assert psutil.Process(process.pid).status() == psutil.STATUS_STOPPED
            assert (state(cluster, name)["held"], gone(job)) == (True, False)
            break_lock(cluster, name)
            await_free(cluster, name)
            assert gone(job)
            os.killpg(process.pid, signal.SIGCONT)
            assert process.wait(PATIENCE_S) == 143
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


@needs("curl")
def test_signal_to_all_processes_of_a_service_reaches_the_job_once(cluster):
    source = (
        "import signal; signal.pthread_sigmask(signal.SIG_BLOCK, [15]); print('ready', flush=True); "
        "signal.sigwait([15]); print('twice' if signal.sigtimedwait([15], 2) else 'once')"
    )
    script = f". {CLIENT}; holdfast_lock service -- {shlex.join([sys.executable, '-c', source])}"
    service = str(os.getpid())
    with Program(["sh", "-c", script], cluster, SERVICE=service) as program:
        assert program.said() == "ready"
        everything = psutil.process_iter(["environ"])
        for process in [each for each in everything if (each.info["environ"] or {}).get("SERVICE") == service]:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.terminate()
        assert [program.said(), program.said()] == ["once", "(the end)"]
        await_free(cluster, "service")


@needs("curl", "busybox")
def test_cleanup_of_a_cancelled_wait_gives_up_a_silent_router_with_the_timeout_of_busybox(cluster, tmp_path):
    (tmp_path / "timeout").symlink_to(shutil.which("busybox"))
    script = f"PATH={tmp_path}:$PATH; . {CLIENT}; holdfast_lock busybox --ttl 300 --wait 60 -- true"
    with HoldProxy(cluster.http_url) as proxy:
        proxy.should_cut = lambda each, _, is_request: setattr(each, "passes_responses", each in proxy.connections[2:])
        with Program(["sh", "-c", script], cluster, proxy.url) as program:
            wait_until(lambda: state(cluster, "busybox")["held"], "the grant", PATIENCE_S)
            os.killpg(program.process.pid, signal.SIGTERM)
            await_free(cluster, "busybox")


@needs("curl")
@pytest.mark.parametrize("is_waiting", [True, False], ids=["waiting", "holding"])
def test_signal_takes_effect_if_it_also_kills_the_reader_of_its_message(cluster, tmp_path, is_waiting):
    """A reader that the same signal kills can still consume the line that reports it. This one always does."""
    reader = tmp_path / "timeout"
    reader.write_text(f'#!/bin/sh\n{shutil.which("timeout")} "$@" | grep -E "^([0-9]|ended)"\n')
    reader.chmod(0o755)
    name = f"killed-reader-{is_waiting}"
    hold = f". {CLIENT}; holdfast_lock {name} --ttl 300 --wait 200 -- sh -c 'echo ready; exec sleep 200'"
    with contextlib.ExitStack() as stack:
        if is_waiting:
            assert stack.enter_context(Program(["sh", "-c", hold], cluster)).said() == "ready"
        program = stack.enter_context(Program(["sh", "-c", f"PATH={tmp_path}:$PATH; {hold}"], cluster))
        if is_waiting:
            wait_until(lambda: state(cluster, name)["waiters"], "the waiter", PATIENCE_S)
        else:
            assert program.said() == "ready"
        (wrapper,) = psutil.Process(program.process.pid).children()
        wrapper.terminate()
        assert program.process.wait(PATIENCE_S) == 143


@needs("curl")
@pytest.mark.parametrize("shell", ["sh", "bash"])
def test_ctrl_c_lets_the_command_clean_up_and_releases_the_lock(cluster, shell):
    command = "trap 'echo cleaned; exit' TERM; echo ready; while :; do sleep 0.1; done"
    script = f". {CLIENT}; holdfast_lock ctrl-c-{shell} --ttl 300 -- sh -c {shlex.quote(command)}; exit"
    with Program(["env", "--default-signal=INT", shell, "-c", script], cluster) as program:
        assert program.said() == "ready"
        os.killpg(program.process.pid, signal.SIGINT)
        assert program.said() == "cleaned"
        await_free(cluster, f"ctrl-c-{shell}")


@needs("curl", "busybox")
def test_command_is_stopped_although_timeout_cannot_wait_for_less_than_a_second(cluster, tmp_path):
    """BusyBox rounds such a wait up to a second. Here it takes far longer, so that the test measures no time."""
    (tmp_path / "timeout").write_text(
        '#!/bin/sh\ncase $1 in 0.*) shift; set -- 200 "$@" ;; esac\nexec busybox timeout "$@"\n'
    )
    (tmp_path / "timeout").chmod(0o755)
    script = f". {CLIENT}; holdfast_lock coarse --ttl 5 -- sh -c 'echo ready; exec sleep 200'; echo $?"
    with (
        HoldProxy(cluster.http_url) as proxy,
        Program(["sh", "-c", f"PATH={tmp_path}:$PATH; {script}"], cluster, proxy.url) as program,
    ):
        assert program.said() == "ready"
        proxy.should_cut = lambda each, _, is_request: setattr(each, "passes_responses", False)
        assert program.said() == "143"


@needs("busybox")
def test_timers_of_earlier_waits_do_not_multiply(tmp_path):
    """Each empty line is from such a timer. If it started another, a long hold with a short TTL would drown in them."""
    script = f"""
. {CLIENT}
timeout() {{ busybox timeout "$@"; }}
sleep() {{ echo timer >&3; }}
_holdfast_now() {{ _hf_now=0; }}
mkfifo messages && exec 9<>messages 3>&1
printf '\\n\\n\\nended\\n' >&9
_hf_busybox=1 _hf_directory=.
_holdfast_next 500
"""
    assert subprocess.check_output(["sh", "-c", script], cwd=tmp_path, timeout=PATIENCE_S) == b"timer\n"


@pytest.mark.parametrize("scan_ms", [10, 200, 480, 800])
def test_slow_scans_neither_delay_the_kill_nor_shorten_the_grace(scan_ms):
    """The clock is simulated. The lease ends after a second, and the job ignores TERM."""
    script = f"""
. {CLIENT}
_holdfast_now() {{ _hf_now=$clock; }}
_holdfast_scan() {{ _hf_known=job clock=$((clock + {scan_ms})); }}
sleep() {{ clock=$((clock + $(awk "BEGIN {{ print $1 * 1000 }}"))); }}
kill() {{ case $* in *KILL*) echo "$clock" && exit ;; esac; }}
clock=0 _hf_now=0 _hf_until=1000
_holdfast_stop
"""
    assert subprocess.check_output(["sh", "-c", script], timeout=PATIENCE_S) == b"900\n"


@needs("curl")
def test_series_of_signals_does_not_cost_the_lock(cluster):
    """A stop script repeats its signal until the job has gone. The job's cleanup takes longer than the TTL."""
    command = "trap '' TERM; echo ready; sleep 12; echo cleaned"
    script = f"trap : TERM; . {CLIENT}; holdfast_lock series --ttl 10 -- sh -c {shlex.quote(command)}; echo $?"
    with Program(["sh", "-c", script], cluster) as program:
        assert program.said() == "ready"
        until_s = time.monotonic() + PATIENCE_S
        while program.process.poll() is None and time.monotonic() < until_s:
            os.killpg(program.process.pid, signal.SIGTERM)
            time.sleep(0.05)
        assert [program.said(), program.said()] == ["cleaned", "0"]


@needs("curl", "prlimit", "setpriv", "bash", "busybox")
@pytest.mark.parametrize("shell", ["sh", "bash", "busybox sh"])
def test_job_and_its_daemon_are_killed_before_the_lock_is_free_if_the_client_cannot_fork(cluster, shell):
    name = f"fork-{shell}"
    job = "setsid sleep 60 & echo $$ $!; exec sleep 60"
    script = f"{CLIENT.read_text()}\nholdfast_lock '{name}' --ttl 5 -- sh -c '{job}'; echo $?"
    # The limit does not apply to root.
    as_user = ["setpriv", "--reuid=54329", "--regid=54329", "--clear-groups"] if os.geteuid() == 0 else []
    with Program([*as_user, *shell.split(), "-c", script], cluster, TMPDIR="/tmp") as program:
        pids = [int(pid) for pid in program.said().split()]
        for process in psutil.Process(program.process.pid).children(recursive=True):
            subprocess.run([*as_user, "prlimit", "--nproc=1", f"--pid={process.pid}"], check=False)
        await_free(cluster, name)
        assert all(map(gone, pids))
        assert program.said() == "143"


@needs("curl", "bash", "busybox")
@pytest.mark.parametrize("shell", ["bash", "busybox sh"])
@pytest.mark.parametrize("cause", ["signal", "loss"])
def test_job_cleans_up_and_its_lock_is_released_in_a_script_with_pipefail(cluster, shell, cause):
    name = f"pipefail-{shell.split()[0]}-{cause}"
    job = "trap 'echo cleaned; exit 7' TERM; echo ready; while :; do sleep 0.1; done"
    call = f"holdfast_lock {name} --ttl 600 -- sh -c {shlex.quote(job)}"
    script = f"set -euo pipefail; trap : TERM; . {CLIENT}; {call} || echo $?"
    with Program([*shell.split(), "-c", script], cluster) as program:
        assert program.said() == "ready"
        if cause == "signal":
            os.killpg(program.process.pid, signal.SIGTERM)
        else:
            break_lock(cluster, name)
        assert [program.said(), program.said()] == ["cleaned", "7" if cause == "signal" else "143"]
        assert not state(cluster, name)["held"]
