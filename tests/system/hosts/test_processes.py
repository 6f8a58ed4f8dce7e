"""The manual's commands stay the same when each host runs three nodes and two routers.

The tests share one installation, and each founds its own cluster. The spare host is the clients' machine.
"""

from __future__ import annotations

import json
import re
import subprocess
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path

import pytest
import yaml

from tests.support.optional import needs
from tests.support.polling import wait_until
from tests.system.integration.examples import ROOT, blocks, commands
from tests.system.monitoring.shipped import rule_file

from .debian import debian_as_root
from .machines import HOSTS, SPARE, Site, remote, running_site
from .manual import DEPLOY, RECOVERY, assert_still_held, holding, print_logs, use_cluster

pytestmark = [
    pytest.mark.long,
    pytest.mark.soak,
    pytest.mark.timeout(1800),
    needs(debian_as_root, "systemd-nspawn", "git", "pgrep", "prometheus", "curl"),
]

TTL_S = 10
FAULT_DISTANCE_S = 10
"""The time that guarantee 8 requires between a repair and the next fault."""
PATIENCE_S = 180
SERVICES = "holdfast-node holdfast-router"


@pytest.fixture(scope="module")
def installed(tmp_path_factory: pytest.TempPathFactory, checkout: Path, wheels: Path) -> Iterator[Site]:
    with running_site(tmp_path_factory.mktemp("processes") / "site") as site:
        site.boot(checkout, *commands(DEPLOY, "Install"), {"/checkout": checkout, "/wheels": wheels}, (*HOSTS, SPARE))
        yield site


@pytest.fixture
def site(installed: Site) -> Iterator[Site]:
    """The hosts, whose cluster is erased after the test."""
    installed.run("find . -mindepth 1 -delete")
    installed.environment = {name: value for name, value in installed.environment.items() if "HOLDFAST_" not in name}
    yield installed
    print_logs(installed)
    installed.power_on(*set(HOSTS) - installed.running)
    for host in installed.running:
        stop = f"systemctl stop 'holdfast-*'; systemctl disable {SERVICES} holdfast-node@.service"
        installed.on(host, f"{stop}; rm -rf /var/lib/holdfast/node*")


def write_settings(site: Site, nodes: int, routers: int, *edits: tuple[str, str]) -> None:
    text, *_ = blocks((ROOT / DEPLOY).read_text(), "toml")
    text = text.replace("[node]", f"[node]\nprocesses = {nodes}")
    text = text.replace("[router]", f'[router]\nprocesses = {routers}\nresp = "[::]:8423"')
    for old, new in edits:
        text = text.replace(old, new)
    (site.home / "holdfast.toml").write_text(text)


def on_hosts(script: str, *hosts: int) -> str:
    """Return one of the manual's loops for other hosts."""
    return script.replace("in 1 2 3;", f"in {' '.join(map(str, hosts))};")


def copy_and_start(site: Site, hosts: Sequence[int] = HOSTS, services: str = SERVICES) -> None:
    loop, _ = commands(DEPLOY, "Start nodes and routers")
    site.run(on_hosts(loop, *hosts).replace(SERVICES, services).replace("|| break", "|| exit"))


def restart(site: Site, *hosts: int) -> None:
    (loop,) = commands(DEPLOY, "Restart")
    site.run(on_hosts(loop, *hosts).replace("|| break", "|| exit"))


def deploy(site: Site, services: str = SERVICES) -> None:
    site.run(*commands(DEPLOY, "Prepare the files"))
    copy_and_start(site, HOSTS, services)
    copy_and_start(site, [SPARE], "")
    site.on(SPARE, "systemctl start holdfast-agent")  # A busy machine may start it too late for its first client.
    site.run(commands(DEPLOY, "Create the cluster")[0])
    use_cluster(site, json.loads((site.home / "prod.json").read_text()))


def holding_on_every_interface(site: Site) -> AbstractContextManager[Callable[[], dict[str, int]]]:
    callers = [f"cd '{ROOT}'; exec python -m tests.system.hosts.callers {host}" for host in HOSTS]
    return holding(site, [SPARE], *callers)


def addresses(*hosts: int, ports: Sequence[int] = (7001, 7302, 7303)) -> set[str]:
    return {f"host-{host}.example:{port}" for host in hosts for port in ports}


def settle(site: Site, expected: set[str]) -> dict[str, int]:
    """Wait for a healthy cluster of these nodes, check that no host has a majority, and return the nodes' numbers."""

    def layout() -> dict | None:
        shown = json.loads(site.run("holdfast cluster wait --json --timeout 5m"))
        return shown if sorted(node["address"] for node in shown["nodes"]) == sorted(expected) else None

    shown = wait_until(layout, f"the nodes {sorted(expected)}", PATIENCE_S, interval_s=1)
    hosts = {node["node"]: node["address"].partition(":")[0] for node in shown["nodes"]}
    for group in shown["groups"]:
        assert 2 * max(Counter(hosts[node] for node in group["voters"]).values()) < len(group["voters"]), shown
    assert all(node["up"] and node["replicas"] for node in shown["nodes"]), shown
    return {node["address"]: node["node"] for node in shown["nodes"]}


def router_pids(site: Site) -> set[tuple[str, int]]:
    """Wait until ``holdfast status`` finds no trouble, and return the names and processes of the routers."""
    wait_until(lambda: site.attempt("holdfast status").returncode == 0, "a healthy cluster", PATIENCE_S, interval_s=1)
    return {(each["name"], each["pid"]) for each in json.loads(site.run("holdfast status --json"))["routers"]}


def assert_one_target_for_each_service(site: Site) -> None:
    text, *_ = blocks((ROOT / "docs/operations/monitoring.md").read_text(), "yaml")
    settings = yaml.safe_load(text.replace("15s", "5s"))
    routers, nodes, _ = settings["scrape_configs"]
    for job, port in ((routers, 8421), (nodes, 7002)):
        job["static_configs"] = [{"targets": sorted(addresses(*HOSTS, ports=[port]))}]
    (site.home / "prometheus.yaml").write_text(yaml.safe_dump(settings | {"scrape_configs": [routers, nodes]}))
    (site.home / "holdfast.rules").write_text(rule_file())
    (site.home / "prometheus-key").write_text(site.environment["HOLDFAST_OPERATOR_KEY"])

    def query(expression: str) -> dict[str, str]:
        done = site.attempt(f"curl -fs --noproxy '*' localhost:9090/api/v1/query -d 'query={expression}'")
        series = json.loads(done.stdout)["data"]["result"] if done.returncode == 0 else []
        return {each["metric"]["instance"]: each["value"][1] for each in series}

    processes = dict.fromkeys(addresses(*HOSTS, ports=[7002]), "3")
    processes |= dict.fromkeys(addresses(*HOSTS, ports=[8421]), "2")
    options = "--config.file prometheus.yaml --storage.tsdb.path series --web.listen-address 127.0.0.1:9090"
    with site.start(f"prometheus {options} --log.level warn & read _ || kill $!; wait", stdin=subprocess.PIPE):
        for expression in ("sum by (instance) (holdfast_process_up)", "count by (instance) (process_open_fds)"):
            wait_until(lambda each=expression: query(each) == processes, expression, PATIENCE_S, interval_s=2)
        assert query("up") == dict.fromkeys(processes, "1")


def test_restart_and_the_loss_of_any_host_cost_no_lock(site: Site) -> None:
    write_settings(site, 3, 2)
    deploy(site)
    nodes = settle(site, addresses(*HOSTS))
    assert_one_target_for_each_service(site)
    with holding_on_every_interface(site) as held:
        tokens, routers = held(), router_pids(site)
        assert len(routers) == 6
        restart(site, *HOSTS)
        assert not routers & router_pids(site)
        assert_still_held(site, held, tokens)

        for host in HOSTS:
            time.sleep(FAULT_DISTANCE_S)
            site.power_off(host)
            time.sleep(1.2 * TTL_S)
            assert_still_held(site, held, tokens)
            site.run("holdfast lock new -- true")
            site.power_on(host)
            assert settle(site, addresses(*HOSTS)) == nodes
        assert_still_held(site, held, tokens)


def test_disk_and_machine_are_replaced_and_only_a_restore_loses_locks(site: Site) -> None:
    write_settings(site, 3, 2)
    deploy(site)
    before = settle(site, addresses(*HOSTS))
    with holding_on_every_interface(site) as held:
        tokens = held()
        site.on(2, *commands(RECOVERY, "Replace a lost disk"))
        after = settle(site, addresses(*HOSTS))
        assert {address for address in after if after[address] != before[address]} == addresses(2)
        assert_still_held(site, held, tokens)

        time.sleep(FAULT_DISTANCE_S)
        site.power_off(3)
        time.sleep(FAULT_DISTANCE_S)
        write_settings(site, 3, 2, ("host-3", "host-4"))
        site.run(commands(DEPLOY, "Prepare the files")[0].replace("host-3", "host-4"))
        copy_and_start(site, (1, 2, SPARE))
        site.run(commands(RECOVERY, "Replace a machine")[0].strip() + " --yes")
        settle(site, addresses(1, 2, SPARE))
        assert_still_held(site, held, tokens)
        site.run("HOLDFAST_URL=holdfasts://host-4.example:8420 holdfast lock new -- true")

        site.run(commands(RECOVERY, "Back up")[0])
        site.run(on_hosts("".join(commands(RECOVERY, "Restore")), 1, 2, SPARE).replace("60s", f"{TTL_S}s"))
        settle(site, addresses(1, 2, SPARE))
    with holding(site, [SPARE]) as held:
        assert min(held().values()) > max(tokens.values())


def test_number_is_raised_on_one_host_and_then_on_all(site: Site) -> None:
    write_settings(site, 1, 1)
    deploy(site)
    settle(site, addresses(*HOSTS, ports=[7001]))
    with holding_on_every_interface(site) as held:
        tokens = held()
        write_settings(site, 3, 2)
        copy_and_start(site)
        restart(site, 1)
        settle(site, addresses(1) | addresses(2, 3, ports=[7001]))
        restart(site, 2, 3)
        settle(site, addresses(*HOSTS))
        assert len(router_pids(site)) == 6
        assert_still_held(site, held, tokens)


@contextmanager
def further_ports_blocked(site: Site) -> Iterator[None]:
    """Drop the responses of each host's further ports to other hosts, which is what a firewall looks like to them."""
    rule = "for n in 1 2 3; do ip -n h$n rule {} ipproto tcp sport 7302-7364 blackhole; done"
    site.run(rule.format("add"))
    try:
        yield
    finally:
        site.run(rule.format("delete"))


def test_blocked_port_range_is_named_and_costs_no_lock(site: Site) -> None:
    def await_output(script: str, *texts: str) -> None:
        def is_shown() -> bool:
            print(output := site.attempt(f"{script} 2>&1").stdout)
            return all(text in output for text in texts)

        wait_until(is_shown, f"{texts} from {script}", PATIENCE_S, interval_s=1)

    write_settings(site, 1, 1)
    deploy(site)
    with holding_on_every_interface(site) as held:
        tokens = held()
        write_settings(site, 2, 1)
        copy_and_start(site)
        with further_ports_blocked(site):
            site.on(1, "systemctl restart --no-block holdfast-node")
            unit = remote(1, "systemctl show -p ActiveState -p StatusText holdfast-node")
            await_output(unit, "activating", "Not ready: process 2: the node is reached by 1 of 3 routers")
            await_output(remote(1, "journalctl -u holdfast-node -g routers"), "routers do not reach this node")
            await_output("holdfast cluster wait --timeout 1s", "node 4 is joining", "firewall")
            await_output("holdfast status", "node 4")
            site.run("holdfast lock new -- true")
            assert_still_held(site, held, tokens)
        settle(site, addresses(*HOSTS, ports=[7001]) | addresses(1, ports=[7302]))
        await_output(unit, "StatusText=Running")
        assert_still_held(site, held, tokens)


def test_hosts_leave_the_template_and_keep_their_nodes(site: Site) -> None:
    write_settings(site, 3, 2, (":7001", ":7101"))
    deploy(site, "holdfast-node@01 holdfast-node@02 holdfast-node@03 holdfast-router")
    old = {host: {f"host-{host}:{port}" for port in (7101, 7102, 7103)} for host in HOSTS}
    numbers = sorted(settle(site, set().union(*old.values())).values())
    with holding_on_every_interface(site) as held:
        tokens = held()
        for host in HOSTS:
            site.on(host, *commands("docs/internals/older-data.md", "Leave the template"))
            assert re.findall(r"holdfast-node\S*", site.on(host, "ls /etc/systemd/system/*.wants")) == [
                "holdfast-node.service"
            ]
        assert sorted(settle(site, addresses(*HOSTS, ports=(7101, 7402, 7403))).values()) == numbers
        assert_still_held(site, held, tokens)
