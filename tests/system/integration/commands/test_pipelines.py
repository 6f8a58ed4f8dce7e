"""``holdfast acquire``, ``renew`` and ``release``, ``lock --capacity`` and ``-E``, and the note of ``break``."""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
import subprocess
import sys

import pytest

import holdfast.sync as sdk
from holdfast_common.protocol.security.lockid import LockID
from tests.agent.conftest import RunningAgent
from tests.support.polling import wait_until
from tests.support.seeds import unique_text
from tests.system.integration.examples import BIN, commands, run
from tests.system.integration.running import HOLDFAST, holdfast


@pytest.fixture
def name():
    return f"test/{unique_text()}"


@pytest.fixture
def observer(service):
    with sdk.connect(service.url, service.api_key) as client:
        yield client


@pytest.fixture
def step(settings):
    return lambda *arguments: holdfast(*arguments, environment=settings)


def test_ci_job_of_the_guide_deploys_under_the_lock(settings, observer, tmp_path):
    (job,) = commands("docs/guide/cli.md", "Hold a lock across steps")
    job = "\n".join(f"(\n{each}\n)" for each in job.split("\n\n"))  # Each step has its own shell.
    (tmp_path / "deploy.sh").write_text('#!/bin/sh\nholdfast check "$(cat lock-id)" && echo deployed\n')
    (tmp_path / "deploy.sh").chmod(0o755)
    environment = {**settings, "PATH": f"{BIN}{os.pathsep}{settings['PATH']}"}
    done = subprocess.run(
        ["sh", "-ec", job], env=environment, cwd=tmp_path, capture_output=True, text=True, timeout=50, check=False
    )
    assert (done.returncode, done.stderr) == (0, "")
    seconds, result = done.stdout.split()
    assert (3500 < int(seconds) < 3600, result) == (True, "deployed")
    assert not observer.get("staging").held


@pytest.mark.parametrize("signum", [signal.SIGTERM, signal.SIGKILL])
def test_ci_job_whose_shell_is_stopped_in_the_queue_blocks_for_at_most_30_s(settings, observer, name, tmp_path, signum):
    (job,) = commands("docs/guide/cli.md", "Hold a lock across steps")
    command = ["sh", "-ec", job.replace("staging", name)]
    environment = {**settings, "PATH": f"{BIN}{os.pathsep}{settings['PATH']}"}
    with observer.lock(name), subprocess.Popen(command, env=environment, cwd=tmp_path, stderr=subprocess.PIPE) as shell:
        wait_until(lambda: observer.get(name).waiters, "the command to wait", 30)
        shell.send_signal(signum)
        shell.communicate(timeout=30)  # An orphan would keep the pipe open.
    assert all(holder.remaining <= 30 for holder in observer.get(name).holders)


@pytest.mark.long
@pytest.mark.parametrize("is_quota_lowered", [False, True])
def test_acquire_that_waits_gets_its_full_ttl_or_fails(service, settings, step, name, is_quota_lowered):
    tenant = name.replace("/", "-")
    key = step("tenant", "create", tenant, "--quota", "ttl_ms=3600000").stdout.strip()
    environment = {**settings, "HOLDFAST_API_KEY": key}
    with sdk.connect(service.url, key) as client:
        blocker = client.lock(name).acquire()
        refused = holdfast("acquire", name, "--ttl", "2h", "--wait", "10m", environment=environment)
        assert (refused.stdout, "ttl_ms" in refused.stderr) == ("", True), refused.stderr
        command = [HOLDFAST, "acquire", name, "--ttl", "1h", "--json"]
        with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE) as waiter:
            wait_until(lambda: client.get(name).waiters, "the command to wait", 30)
            if is_quota_lowered:
                assert step("tenant", "set", tenant, "--quota", "ttl_ms=60000").returncode == 0
                attempt = ("acquire", name, "--ttl", "1h", "--wait", "0")
                wait_until(lambda: "ttl_ms" in holdfast(*attempt, environment=environment).stderr, "the quota", 30)
            blocker.release()
            output = waiter.communicate(timeout=30)[0]
        if is_quota_lowered:
            assert (waiter.returncode, output, client.get(name).held) == (refused.returncode, b"", False)
        else:
            assert 3500 < json.loads(output)["remaining"] < client.get(name).holders[0].remaining


def test_acquire_that_times_out_names_its_whole_wait(step, observer, name):
    with observer.lock(name):
        done = step("acquire", name, "--ttl", "1h", "--wait", "0.2s")
    assert (done.returncode, "0.2 s" in done.stderr) == (75, True), done.stderr


def test_steps_share_a_lock_through_an_agent(service, settings, observer, name, tmp_path):
    with RunningAgent(service, tmp_path / "agent.sock") as agent:

        def step(*arguments):
            done = holdfast(*arguments, "--json", environment={**settings, "HOLDFAST_URL": agent.url})
            assert (done.returncode, done.stderr) == (0, "")
            return json.loads(done.stdout)

        grant = step("acquire", name, "--ttl", "1m")
        assert [holder.token for holder in observer.get(name).holders] == [grant["token"]]
        renewed = step("renew", grant["lock_id"], "--ttl", "1h")
        assert (renewed["token"], renewed["remaining"] > 3500) == (grant["token"], True)
        assert step("release", grant["lock_id"]) == {"name": name, "token": grant["token"], "closed_for": 0}
    assert not observer.get(name).held


def test_lock_id_may_end_with_crlf_and_a_repeated_step_spares_the_next_holder(step, observer, name):
    lock_id = step("acquire", name, "--ttl", "1h").stdout.replace("\n", "\r\n")
    assert step("check", lock_id).returncode == 0
    assert step("release", lock_id).returncode == 0
    with observer.lock(name, wait=0) as successor:
        for again in (step("release", lock_id), step("renew", lock_id, "--ttl", "1h")):
            assert (again.returncode, again.stdout) == (1, "")
            assert "has expired, or was released" in again.stderr
        assert successor.owned()


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["acquire", "a"], "--ttl"),
        (["renew", "hf1_a"], "--ttl"),
        (["release", ""], "must start with hf1_"),
        (["release", LockID(77, "a", 1).text(b"k" * 32)], "another tenant"),
        (["lock", "a", "--capacity", "0", "--", "true"], "--capacity"),
        (["lock", "a", "--capacity", "2", "--shared", "--", "true"], "leave out --shared"),
        (["lock", "a", "--capacity", "2", "--once-per", "1h", "--", "true"], "leave out --capacity"),
        (["lock", "a", "-E", "256", "--", "true"], "255"),
    ],
)
def test_invalid_arguments_give_64(step, arguments, message):
    done = step(*arguments)
    assert (done.returncode, done.stdout, message in done.stderr) == (64, "", True), done.stderr


@pytest.mark.parametrize("output", ["closed", "unread"])
def test_acquire_that_cannot_print_leaves_the_lock_free(settings, observer, name, output):
    reader, writer = os.pipe()
    os.close(reader)
    script = f"unset PYTHONUNBUFFERED; exec holdfast acquire {name} --ttl 1h {'>&-' if output == 'closed' else ''}"
    done = subprocess.run(
        ["sh", "-c", script], env=settings, stdout=writer, stderr=subprocess.PIPE, text=True, timeout=50, check=False
    )
    os.close(writer)
    assert (done.returncode, done.stderr.count("\n"), "standard output" in done.stderr) == (78, 1, True), done.stderr
    assert not observer.get(name).held


@pytest.mark.guarantee
@pytest.mark.parametrize("is_granted", [False, True])
def test_interrupted_acquire_leaves_the_lock_free(settings, observer, name, is_granted):
    blocker = observer.lock(name).acquire()
    with subprocess.Popen([HOLDFAST, "acquire", name, "--ttl", "1h"], env=settings, stdout=subprocess.PIPE) as waiter:
        wait_until(lambda: observer.get(name).waiters, "the command to wait", 30)
        waiter.send_signal(signal.SIGSTOP)
        if is_granted:
            blocker.release()
        waiter.send_signal(signal.SIGTERM)
        waiter.send_signal(signal.SIGCONT)
        assert (waiter.communicate(timeout=30)[0], waiter.returncode) == (b"", -signal.SIGTERM)
    if not is_granted:
        blocker.release()
    wait_until(lambda: not observer.get(name).held, "the lock to be free")


def test_broken_lock_is_not_renewed_and_its_release_frees_it(step, observer, name):
    lock_id = step("acquire", name, "--ttl", "1h").stdout
    observer.force_release(name, reason="stuck")
    renewal = step("renew", lock_id, "--ttl", "1h")
    assert (renewal.returncode, renewal.stdout, "forced: stuck" in renewal.stderr) == (1, "", True)
    assert step("release", lock_id).returncode == 0
    assert not observer.get(name).held


@pytest.mark.parametrize("command", ["break", "break --tenant default", "release"])
def test_command_says_how_long_a_dead_holders_lock_stays_closed_and_how_to_free_it(
    settings, step, observer, name, command
):
    program = f"""
import os, holdfast.sync
print(holdfast.sync.connect().lock({name!r}, ttl=2400).acquire().id, flush=True)
os._exit(0)
"""
    lock_id = run([sys.executable, "-c", program], settings)
    (holder,) = observer.get(name).holders
    done = step(*command.split(), lock_id if command == "release" else name)
    assert (done.returncode, done.stdout) == (0, "")
    assert re.search(r"stays closed for up to (39|40)\.\d min", done.stderr), done.stderr
    _, *advice = shlex.split(done.stderr.partition("run: ")[2])
    assert advice[-3:] == ["--token", str(holder.token), "--now"]
    freed = step(*advice)
    assert (freed.returncode, freed.stderr, observer.get(name).held) == (0, "", False)


def test_capacity_limits_the_commands_and_conflict_exit_code_reports_it(step, observer, name):
    def attempt(*options):
        done = step("lock", name, "--wait", "0", *options, "--", "sh", "-c", "exit 75")
        return done.returncode, bool(done.stderr)

    with observer.semaphore(name, 2):
        assert attempt("--capacity", "2", "-E", "3") == (75, False)  # The command's own exit code is not replaced.
        assert attempt("--capacity", "3", "-E", "0") == (64, True)
        assert step("acquire", name, "--capacity", "2", "--ttl", "1m").returncode == 0
        assert attempt("--capacity", "2", "--conflict-exit-code", "3") == (3, True)
        assert attempt("--capacity", "2", "-E", "0") == (0, False)


def test_timeout_names_the_holders_owner_only_if_it_has_one(step, name):
    step("acquire", name, "--ttl", "5m", "--owner", "job 7")
    assert step("lock", name, "--wait", "0", "--", "true").stderr.endswith("; its owner is job 7\n")
    step("acquire", f"{name}/plain", "--ttl", "5m")
    assert "its owner is" not in step("lock", f"{name}/plain", "--wait", "0", "--", "true").stderr


def test_owner_replaces_the_default_metadata(step, observer, name):
    owner = "https://ci.example/jobs/7?step=[red]ü"
    assert owner in step("lock", name, "--owner", owner, "--", HOLDFAST, "get", name).stdout
    for options in (["--owner", owner], ["--owner", ""], []):
        step("acquire", name, "--shared", "--ttl", "5m", *options)
    named, *others = (holder.metadata.decode() for holder in observer.get(name).holders)
    assert named == owner
    assert [bool(re.fullmatch(r"\S+@\S+ pid \d+", each)) for each in others] == [True, True]
    assert "keeps working after that process has ended" in step("break", name).stderr
    refused = step("acquire", name, "--ttl", "5m", "--owner", "x" * 1025)
    assert (refused.returncode, "'--owner': must be at most 1024 bytes" in refused.stderr) == (64, True)


@pytest.mark.parametrize(
    ("words", "modules"), [("lock {} -- true", {"lock"}), ("acquire {} --ttl=1m --json", {"lock", "pipeline"})]
)
def test_command_imports_only_what_it_uses(settings, name, words, modules):
    program = "import sys; from holdfast.cli import main; assert main() == 0; print(*sys.modules)"
    command = [sys.executable, "-c", program, *words.format(name).split()]
    output = subprocess.check_output(command, env=settings, text=True, timeout=50)
    assert set(re.findall(r"holdfast_cli\.commands\.([a-z]+)", output)) == {"catalog", *modules}
    unused = {"pydantic", "rich", "importlib.metadata", "holdfast.admin", "holdfast_common.servers"}
    unused |= {"cronsim", "holdfast._steps.schedule"}
    assert unused & set(output.split()) == set()
