"""A command runs under ``holdfast lock`` as it does under flock(1). Each scenario runs with both."""

from __future__ import annotations

import os
import shlex
import signal
import subprocess
import sys

import pytest

from tests.cli.terminal import Terminal
from tests.support.optional import needs
from tests.support.polling import wait_until
from tests.support.seeds import unique_text

pytestmark = [pytest.mark.long, needs("flock", "bash"), pytest.mark.guarantee]

PYTHON = shlex.quote(sys.executable)
SIGNAL_STATE = "grep -E '^Sig(Ign|Blk)' /proc/self/status"


@pytest.fixture
def wrappers():
    # With -o, flock does not pass on the descriptor of its own file.
    return {
        "flock": "flock -o lockfile",
        "lock": f"holdfast lock test/{unique_text()} --",
        "up": "holdfast up --nodes 1 --listen 127.0.0.1:0 --",
    }


@pytest.fixture(params=["flock", "lock"])
def terminal(request, wrappers, settings, tmp_path):
    """Start a script, in which ``$W`` is the wrapper, on a terminal."""
    return lambda script: Terminal(script, {**settings, "W": wrappers[request.param]}, tmp_path)


def prepared(statement):
    """Return a command prefix that runs a Python statement and then executes its arguments."""
    defaults = "signal(SIGPIPE, SIG_DFL); signal(SIGXFSZ, SIG_DFL)"
    program = f"import os, sys; from signal import *; {defaults}; {statement}; os.execvp(sys.argv[1], sys.argv[1:])"
    return f"{PYTHON} -c {shlex.quote(program)}"


SCRIPTS = {
    "descriptors": "echo one > in; $W sh -c 'cat <&3; echo two >&7; ls /proc/$$/fd' 3< in 7> out; cat out",
    "process_substitution": "$W cat <(echo one) <(echo two)",
    "closed_stdin": "$W sh -c 'ls /proc/$$/fd; true' <&-",
    "closed_streams": "$W sh -c 'for n in 0 1 2; do [ -e /proc/$$/fd/$n ] && exit 1; done; exit 4' <&- >&- 2>&-",
    "unread_input": "printf 'one\\ntwo\\n' | { $W sh -c 'read a; echo $a'; cat; }",
    "default_signals": f"$W {SIGNAL_STATE}",
    "nohup": f"nohup $W {SIGNAL_STATE}",
    "background_job": f"$W {SIGNAL_STATE} & wait",
    "ignored_signals": f"trap '' TERM USR1 TSTP; $W {SIGNAL_STATE}",
    "ignored_sigchld": f'{prepared("signal(SIGCHLD, SIG_IGN)")} $W sh -c "{SIGNAL_STATE}; exit 3"',
    "signal_mask": f"{prepared('pthread_sigmask(SIG_BLOCK, [SIGUSR1, SIGINT, SIGCHLD])')} $W {SIGNAL_STATE}",
    "broken_pipe": "$W yes | head -1; echo ${PIPESTATUS[0]}",
    "no_locale": "unset LANG LC_ALL LC_CTYPE; $W env | grep -vE '^(HOLDFAST_|_=|W=)' | sort",
    "c_locale": "unset LC_ALL; LC_CTYPE=C $W printenv LC_CTYPE; LC_CTYPE=C.UTF-8 $W printenv LC_CTYPE",
    "bytes": "V=$'\\xff' $W sh -c 'printf %s \"$V\" \"$@\" | od -c' - $'\\xfe' '' '*' -- --help",
    "no_shebang": "echo 'echo $0 $1' > job; chmod +x job; $W ./job one; PATH=$PWD:$PATH $W job two",
    "limits": "umask 027; ulimit -Sn 200; $W sh -c 'umask; ulimit -n; pwd'",
    "setsid": "$W setsid sh -c 'sleep 0.2; echo one; exit 3'; echo two $?",
    "killed_command": "exec $W sh -c 'kill -KILL $$'",
    "signal_to_parent": "exec $W sh -c 'kill -TERM $PPID; exec sleep 2'",
    "jobserver": "printf 'a:\\n\\t+@$(W) $(MAKE) -s b\\nb:\\n\\t@echo $(filter -j%%,$(MAKEFLAGS))' >Makefile; make -j2",
}
NEEDS = {"jobserver": needs("make")}


@pytest.mark.parametrize(
    ("scenario", "command"),
    [pytest.param(scenario, "lock", marks=NEEDS.get(scenario, ())) for scenario in SCRIPTS]
    + [(scenario, "up") for scenario in ("descriptors", "ignored_sigchld", "nohup", "no_shebang", "closed_streams")],
)
def test_script_has_the_same_result_as_with_flock(wrappers, settings, tmp_path, scenario, command):
    def run(wrapper):
        environment = {**settings, "W": wrappers[wrapper], "XDG_STATE_HOME": str(tmp_path / "state")}
        done = subprocess.run(
            ["bash", "-c", SCRIPTS[scenario]], env=environment, cwd=tmp_path, stdin=subprocess.DEVNULL,
            capture_output=True, timeout=90, check=False, start_new_session=True,
        )  # fmt: skip
        return done.returncode, done.stdout, done.stderr

    expected = run("flock")
    assert expected[:2] != (0, b"")
    assert expected[2] == b""
    assert run(command) == expected


@pytest.mark.parametrize("wrapper", ["flock", "lock"])
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP])
def test_wrapper_dies_of_a_signal_to_its_group(wrappers, settings, tmp_path, wrapper, number):
    command = [*wrappers[wrapper].split(), "sh", "-c", ": > ready; exec sleep 60"]
    with subprocess.Popen(command, env=settings, cwd=tmp_path, start_new_session=True) as process:
        wait_until((tmp_path / "ready").exists, "the command to run")
        os.killpg(process.pid, number)
        assert process.wait(20) == -number


# dash may delay a trap until its next command has ended, so that command must be short.
@pytest.mark.parametrize(
    "command", ["echo ready; exec sleep 60", 'trap "exit 1" INT; echo ready; while :; do sleep 0.05; done']
)
def test_ctrl_c_stops_the_calling_script(terminal, command):
    with terminal(f"$W sh -c '{command}'; echo next step") as shell:
        shell.expect("ready")
        shell.press(b"\x03")
        assert shell.finish() == -signal.SIGINT
        assert "next step" not in shell.shown


def test_ctrl_c_while_waiting_stops_the_calling_script(wrappers, settings):
    with Terminal("$W $W true; echo next step", {**settings, "W": wrappers["lock"]}) as shell:
        shell.expect("waiting for lock")
        shell.press(b"\x03")
        assert shell.finish() == -signal.SIGINT
        assert "next step" not in shell.shown


def test_ctrl_c_reaches_the_command_once_and_a_signal_sent_with_kill_is_still_forwarded(wrappers, settings):
    # Blocked signals are taken one by one, with their sender. The terminal has the process id 0.
    program = """
from signal import *
pthread_sigmask(SIG_BLOCK, [SIGINT, SIGQUIT])
print("ready")
while (info := sigwaitinfo([SIGINT, SIGQUIT])).si_signo == SIGINT:
    print("interrupt from", "process" if info.si_pid else "terminal")
"""
    with Terminal(f"exec $W {PYTHON} -c '{program}'", {**settings, "W": wrappers["lock"]}) as shell:
        shell.expect("ready")
        shell.press(b"\x03")
        shell.expect("interrupt from terminal")
        shell.process.send_signal(signal.SIGQUIT)
        assert shell.finish() == 0
        assert shell.shown.count("interrupt") == 1


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGUSR1])
def test_signal_to_the_process_group_on_a_terminal_reaches_the_command_once(wrappers, settings, number):
    program = f"""
from signal import *
pthread_sigmask(SIG_BLOCK, [{number:d}, SIGALRM])
print("ready")
for count in range(1, 100):
    info = sigwaitinfo([{number:d}, SIGALRM])
    print(count, "alarm" if info.si_signo == SIGALRM else "direct" if info.si_pid == {os.getpid()} else "forwarded")
"""
    with Terminal(f"exec $W {PYTHON} -c '{program}'", {**settings, "W": wrappers["lock"]}) as shell:
        shell.expect("ready")
        shell.process.send_signal(signal.SIGALRM)
        shell.expect("1 alarm")
        for count in (2, 5):
            os.killpg(shell.process.pid, number)
            shell.expect(f"{count} direct")
            # The first alarm may overtake the signal in a busy wrapper. A copy would come before the second alarm.
            for later in (1, 2):
                shell.process.send_signal(signal.SIGALRM)
                shell.expect(f"{count + later} alarm")
        shell.process.send_signal(number)
        shell.expect("8 forwarded")


@pytest.mark.parametrize("prefix", ["", "setsid"])
def test_sigterm_passes_through_nested_wrappers_once(wrappers, settings, prefix):
    program = """
import os
from signal import *
pthread_sigmask(SIG_BLOCK, [SIGTERM])
with open(f"/proc/{os.getppid()}/stat") as file:
    wrapper = int(file.read().rpartition(")")[2].split()[1])
print("ready")
print("from the inner wrapper:", sigwaitinfo([SIGTERM]).si_pid == wrapper)
print("again:", sigtimedwait([SIGTERM], 0.3))
"""
    script = f"exec $W {prefix} holdfast lock test/{unique_text()} -- {PYTHON} -c '{program}'"
    with Terminal(script, {**settings, "W": wrappers["lock"]}) as shell:
        shell.expect("ready")
        shell.process.terminate()
        assert shell.finish() == 0
        assert "from the inner wrapper: True" in shell.shown
        assert "again: None" in shell.shown


def test_sigterm_to_the_children_of_the_wrapper_stops_the_command(terminal):
    with terminal("exec $W sh -c 'echo ready; exec sleep 60'") as shell:
        shell.expect("ready")
        with open(f"/proc/{shell.process.pid}/task/{shell.process.pid}/children") as children:
            for child in children.read().split():
                os.kill(int(child), signal.SIGTERM)
        assert shell.finish() in (-signal.SIGTERM, 128 + signal.SIGTERM)


def test_command_prompts_on_the_terminal_while_stdin_is_a_pipe(terminal):
    with terminal("echo data | $W sh -c 'echo prompt; read word < /dev/tty; echo got $word $(cat)'") as shell:
        shell.expect("prompt")
        shell.press(b"secret\n")
        shell.expect("got secret data")


def test_pager_that_reads_the_output_of_the_command_keeps_the_terminal(terminal):
    pager = "{ read line; echo $line; read key < /dev/tty; echo got $key; : > seen; }"
    with terminal(f"set -m; $W sh -c 'echo page; until [ -e seen ]; do sleep 0.05; done' | {pager}") as shell:
        shell.expect("page")
        shell.press(b"q\n")
        shell.expect("got q")
        assert shell.finish() == 0


def test_ctrl_z_stops_the_calling_script_and_fg_continues_it(terminal):
    script = "$W sh -c 'echo ready; read line; echo got \\$line'; echo next step"
    with terminal(f'set -m; bash -c "{script}"; echo stopped $?; fg > /dev/null') as shell:
        shell.expect("ready")
        shell.press(b"\x1a")
        shell.expect(f"stopped {128 + signal.SIGTSTP}")
        shell.press(b"line\n")
        assert shell.finish() == 0
        assert shell.shown.split()[-4:] == ["got", "line", "next", "step"]
