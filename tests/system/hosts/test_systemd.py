"""The manual's commands, as its pages have them, run a TLS cluster on three hosts with systemd."""

from __future__ import annotations

import json
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.optional import needs
from tests.support.polling import wait_until
from tests.system.integration.examples import blocks, commands
from tests.system.released.checkout import LAST_RELEASE, check_out

from .debian import debian_as_root
from .machines import HOSTS, Site, remote, running_site
from .manual import DEPLOY, RECOVERY, assert_still_held, holding, print_logs, settled_nodes, use_cluster

pytestmark = [
    pytest.mark.long,
    pytest.mark.soak,
    pytest.mark.timeout(1800),
    needs(debian_as_root, "systemd-nspawn", "git", "pgrep"),
]

FORMED_SETTINGS = """
tls-ca = "tls/authority.pem"
[node]
data = "/var/lib/holdfast/node"
listen = "0.0.0.0:7001"
advertise = "host-{host}.example:7001"
tls-cert = "tls/node-{host}.pem"
tls-key = "tls/node-{host}-key.pem"
[router]
formation = "formation.json"
listen = "0.0.0.0:8420"
tls-cert = "tls/router.pem"
tls-key = "tls/router-key.pem"
[agent]
url = "holdfasts://host-1.example:8420,host-2.example:8420,host-3.example:8420"
ca = "tls/authority.pem"
"""
NODE_SECRETS = ("/etc/holdfast/tls/node*-key.pem", "/var/lib/holdfast/node", "/var/lib/holdfast/node/formation.json")


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with running_site(tmp_path / "site") as site:
        yield site
        print_logs(site)


def assert_secrets_are_separate(site: Site, host: int) -> None:
    def readable(unit: str, *patterns: str) -> list[bool]:
        status = site.on(host, f"cat /proc/$(systemctl show --value -p MainPID holdfast-{unit})/status")
        user, group, groups = (
            re.findall(rf"(?m)^{name}:(.*)$", status)[0].split() for name in ("Uid", "Gid", "Groups")
        )
        switch = f"setpriv --reuid {user[0]} --regid {group[0]} --groups {','.join(groups)}"
        files = site.on(host, f"ls -d {' '.join(patterns)}").split()
        return [site.attempt(remote(host, f"{switch} test -r {file}")).returncode == 0 for file in files]

    assert all(readable("node", *NODE_SECRETS))
    assert not any(readable("node", "/etc/holdfast/tls/router-key.pem"))
    assert not any(readable("router", *NODE_SECRETS))
    assert not any(
        readable("agent", *NODE_SECRETS, "$(find /etc/holdfast -name '*-key.pem' -o -name token -o -name '*.json')")
    )


def test_only_a_restore_loses_locks(site: Site, checkout: Path, wheels: Path) -> None:
    (install,), (certify,) = commands(DEPLOY, "Install"), commands(DEPLOY, "Prepare the files")
    (start, _), (init,) = commands(DEPLOY, "Start nodes and routers"), commands(DEPLOY, "Create the cluster")
    site.boot(checkout, install, {"/checkout": checkout, "/wheels": wheels})
    shutil.copy(checkout / "infra/systemd/holdfast.toml", site.home)
    site.run(certify + start + init)
    use_cluster(site, json.loads((site.home / "prod.json").read_text()))
    assert settled_nodes(site) == {f"host-{host}.example:7001": host for host in HOSTS}

    with holding(site) as held:
        tokens = held()
        assert_secrets_are_separate(site, 1)

        def processes() -> set[str]:
            show = "systemctl show --value -p InvocationID holdfast-node holdfast-router"
            return {each for host in HOSTS for each in site.on(host, show).split()}

        site.run(commands("docs/operations/tls.md", "Renew certificates")[0] + start)
        before = processes()
        site.run(*commands(DEPLOY, "Restart"))
        assert not before & processes()
        assert_still_held(site, held, tokens)

        site.on(2, *commands(RECOVERY, "Replace a lost disk"))
        assert settled_nodes(site) == {"host-1.example:7001": 1, "host-2.example:7001": 4, "host-3.example:7001": 3}
        assert_still_held(site, held, tokens)

        # A new disk belongs to root, and only the unit mounts this one.
        site.on(1, "echo 'tmpfs /var/lib/holdfast/node tmpfs noauto,mode=755' >>/etc/fstab; systemctl daemon-reload")
        site.on(1, "systemctl restart holdfast-node")
        assert settled_nodes(site)["host-1.example:7001"] == 5
        assert_still_held(site, held, tokens)

        site.run(commands(RECOVERY, "Back up")[0])
        wait_until(lambda: site.on(3, "find /var/lib/holdfast/node -name audit.jsonl -size +0"), "an audit record")
        site.on(3, "logrotate --force /etc/logrotate.d/holdfast; test -s /var/lib/holdfast/node/audit.jsonl.1")

        site.run("".join(commands(RECOVERY, "Restore")))
        wait_until(lambda: not held(), "the holders to lose their locks", 60, interval_s=0.5)

    with holding(site) as held:
        assert min(held().values()) > max(tokens.values())

    site.on(1, "sed -i s/^join/joint/ /etc/holdfast/holdfast.toml")
    for unit in ("holdfast-node", "holdfast-router"):
        assert site.on(1, f"systemctl restart {unit} || systemctl show --value -p ExecMainStatus {unit}") == "2\n"


def test_formed_hosts_of_the_release_upgrade_and_change_to_the_shared_settings_without_losing_locks(
    site: Site, checkout: Path, wheels: Path, tmp_path: Path
) -> None:
    old = check_out(LAST_RELEASE, tmp_path / "old")
    old_install, *_ = blocks((old / DEPLOY).read_text().partition("\n## Install\n")[2], "sh")
    site.boot(old, old_install, {"/checkout": checkout, "/wheels": wheels})
    names = [f"host-{host}.example" for host in HOSTS]
    form = f"holdfast node form --nodes {','.join(f'{name}:7001' for name in names)} --out cluster"
    certify = f"holdfast certs --formation cluster/formation.json --out tls --host {' --host '.join(names)} >/dev/null"
    keys = json.loads(site.on(1, f"PATH=/opt/holdfast/bin:$PATH; cd /root; {form}; {certify}"))
    site.run("ssh root@host-1.example tar c -C /root cluster tls | tar x")
    for host in HOSTS:
        (site.home / "holdfast.toml").write_text(FORMED_SETTINGS.format(host=host))
        files = f"holdfast.toml tls/authority.pem tls/node-{host}*.pem tls/router*.pem -C cluster formation.json"
        site.run(f"tar c {files} | {remote(host, 'tar x -C /etc/holdfast')}")
        data = "mkdir -p /var/lib/holdfast/node; tar x -C /var/lib/holdfast/node"
        site.run(f"tar c -C cluster/node-{host} . | {remote(host, data)}")
        site.on(host, "chown -R holdfast: /var/lib/holdfast; systemd-tmpfiles --create holdfast.conf")
        site.on(host, "systemctl enable --now --no-block holdfast-node holdfast-router holdfast-agent.socket")
    wait_until(lambda: '"listening"' in site.on(3, "journalctl -u holdfast-router"), "a router", 120, interval_s=1)
    use_cluster(site, keys)

    with holding(site) as held:
        tokens = held()
        (install,) = commands(DEPLOY, "Install")
        for host in HOSTS:
            site.on(host, f"systemctl stop holdfast-node holdfast-router; cd /checkout\n{install}")
            site.on(host, "systemctl daemon-reload; systemctl start holdfast-node holdfast-router")
            assert_still_held(site, held, tokens)
        assert_secrets_are_separate(site, 1)

        site.run(*commands("docs/reference/node-form.md", "Change to the shared settings"))
        shutil.copy(checkout / "infra/systemd/holdfast.toml", site.home)
        site.run(commands(DEPLOY, "Start nodes and routers")[0])
        for host in HOSTS:
            site.on(host, "rm /etc/holdfast/formation.json")
        site.run(*commands(DEPLOY, "Restart"))
        site.on(2, *commands(RECOVERY, "Replace a lost disk"))
        assert settled_nodes(site)["host-2.example:7001"] == 4
        assert_still_held(site, held, tokens)
