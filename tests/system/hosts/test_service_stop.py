"""Real systemd stops the guide's unit, and each process of its job receives one signal."""

from __future__ import annotations

import shlex
import time
from pathlib import Path

import pytest

from tests.support.optional import needs
from tests.support.polling import wait_until
from tests.system.integration.examples import blocks, commands

from .debian import debian_as_root
from .machines import Site, remote, running_site
from .manual import DEPLOY

pytestmark = [
    pytest.mark.long,
    pytest.mark.soak,
    pytest.mark.timeout(1800),
    needs(debian_as_root, "systemd-nspawn", "git", "pgrep"),
]

STOPS = 5
QUIET_S = 1
HOLDFAST = "/opt/holdfast/bin/holdfast"
SET_UP = f"""
printf '#!/bin/sh\\ncd /run/job && exec python /checkout/tests/cli/job/signal_log.py' >/usr/local/bin/worker
chmod +x /usr/local/bin/worker
systemd-run {HOLDFAST} up --nodes 1 -- sh -c 'env | grep -E "^HOLDFAST_(URL|API_KEY)=" >/etc/default/worker; sleep 1d'
"""


def wait_for(site: Site, script: str) -> None:
    wait_until(lambda: site.attempt(remote(1, script)).returncode == 0, script, 120, interval_s=0.2)


def signals_of_a_stop(site: Site, unit: str) -> list[list[int]]:
    """Start and stop the unit, and return the signals that the command and its worker have received."""
    held = f"env $(cat /etc/default/worker) {HOLDFAST} list --json"
    site.on(1, f"echo {shlex.quote(unit)} >/etc/systemd/system/worker.service; systemctl daemon-reload")
    site.on(1, "rm -rf /run/job; mkdir /run/job; systemctl start worker")
    wait_for(site, "ls /run/job/command /run/job/worker")
    site.on(1, "systemctl stop --no-block worker")
    wait_for(site, "test -s /run/job/command")
    time.sleep(QUIET_S)
    assert "worker" in site.on(1, held)
    logs = [site.on(1, f"cut -d ' ' -f 1 /run/job/{name}") for name in ("command", "worker")]
    site.on(1, "touch /run/job/worker.exit /run/job/command.exit; systemctl stop worker")
    assert site.on(1, "systemctl show --value -p Result worker") == "success\n"
    assert "worker" not in site.on(1, held)
    return [sorted(map(int, log.split())) for log in logs]


def test_stopping_the_guides_unit_signals_the_command_once(checkout: Path, wheels: Path, tmp_path: Path) -> None:
    (unit,) = blocks((checkout / "docs/guide/cli.md").read_text(), "ini")
    command_only = unit.replace(" -- ", " --signal-command-only -- ") + "\nKillMode=mixed"
    with running_site(tmp_path / "site") as site:
        site.boot(checkout, *commands(DEPLOY, "Install"), {"/checkout": checkout, "/wheels": wheels}, hosts=[1])
        site.on(1, SET_UP)
        wait_for(site, "test -s /etc/default/worker")
        for _ in range(STOPS):
            assert signals_of_a_stop(site, unit) == [[15], [15]]
        assert signals_of_a_stop(site, f"{unit}\nKillMode=mixed") == [[15], [15]]
        assert signals_of_a_stop(site, f"{unit}\nKillSignal=SIGINT\nSendSIGHUP=yes") == [[1, 2], [1, 2]]
        assert signals_of_a_stop(site, unit.replace(" -- ", " -- systemd-run --scope ")) == [[15], [15]]
        assert signals_of_a_stop(site, command_only) == [[15], []]
