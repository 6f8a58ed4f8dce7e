"""``holdfast tenant apply`` makes a real cluster match a file, or changes nothing."""

import codecs
import io
import json
import os
import re
from pathlib import Path

import pytest

from holdfast.admin import Admin
from holdfast.cluster import LocalCluster, Shape
from holdfast.errors import OutcomeUnknown, Throttled, Unavailable
from holdfast_cli.commands import _tenant_apply
from holdfast_cli.program import run_program
from holdfast_common.protocol.limits import TENANTS_MAX
from tests.support.tenants import TENANT_KEY
from tests.system.integration.examples import BIN, ROOT, blocks, commands, outputs, run

PAGE = (ROOT / "docs" / "operations" / "tenants.md").read_text()


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(shape=Shape(1, 1, 1)) as cluster:
        yield cluster


class Operator:
    def __init__(self, capfd):
        self._capfd = capfd

    def run(self, line, code=0):
        """Run a command, and return its standard output. ``messages`` has its standard error."""
        actual = run_program(line.split())
        output, self.messages = self._capfd.readouterr()
        assert actual == code, self.messages
        return output

    def apply(self, content, options="", code=0):
        Path("tenants.toml").write_bytes(content.encode() if isinstance(content, str) else content)
        return self.run(f"tenant apply tenants.toml {options}", code)

    def tenants(self):
        return {each["id"]: each for each in json.loads(self.run("tenant list --json"))}


@pytest.fixture
def operator(cluster, monkeypatch, capfd, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(_tenant_apply, "RETRY_PAUSE_S", 0)
    for name, value in cluster.environment.items():
        monkeypatch.setenv(name, value)
    return Operator(capfd)


def settings_of(tenant):
    return {name: tenant[name] for name in ("display", "plan", "weight", "quotas")}


@pytest.mark.long
def test_example_in_the_manual_runs_as_written(operator, tmp_path):
    (tmp_path / "tenants.toml").write_text(blocks(PAGE, "toml")[0])
    section = "docs/operations/tenants.md", "Tenants in a file"
    output = run(["sh", "-ec", *commands(*section)], os.environ | {"PATH": f"{BIN}{os.pathsep}{os.environ['PATH']}"})
    assert output.startswith(2 * outputs(*section)[0] + "hf_")
    assert operator.run("tenant apply tenants.toml") == ""


def test_dry_run_shows_what_apply_then_does_once(operator):
    for line in ("create paused --plan free", "suspend paused", "create unlisted"):
        operator.run(f"tenant {line}")
    before = operator.tenants()
    content = "[tenants.paused]\nweight = 3\n[tenants.007]\ndisplay = ''\npool = 'default'"
    planned = json.loads(operator.apply(content, "--dry-run --json"))
    assert planned[0] == {"id": "paused", "action": "set", "before": {"weight": 1}, "after": {"weight": 3}}
    assert operator.tenants() == before

    output = operator.apply(content, "--json")
    assert (json.loads(output), "hf_" in output + operator.messages) == (planned, False)
    after = operator.tenants()
    assert (after["paused"]["state"], after["paused"]["weight"]) == ("suspended", 3)
    assert after["unlisted"] == before["unlisted"]
    assert planned[1]["after"] == {"display": "007", "plan": "standard", "weight": 10, **after["007"]["quotas"]}

    audit = operator.run("audit --json")
    assert operator.apply(content) == ""
    assert "0 created, 0 changed, 2 unchanged" in operator.messages
    assert operator.run("audit --json") == audit


def test_entries_have_the_effect_of_the_same_options(operator):
    steps = [
        ("plan = ' Free'\nquotas.rate = 7\ndisplay = 'Café'", "--plan Free --quota rate=7 --display Café"),
        ("quotas = { rate = 9, In-Flight = 5 }", "--quota rate=9 --quota In-Flight=5"),
        ("quotas.burst = 77\nweight = 4", "--quota burst=77 --weight 4"),
        ("quotas.rate = 11", "--quota rate=11"),
        ("plan = 'standard'\nquotas.in_flight = 5", "--plan standard --quota in_flight=5"),
        ("plan = 'standard'", "--plan standard"),
    ]
    settings = {}
    for fields, options in steps:
        (change,) = json.loads(operator.apply(f"[tenants.by-file]\n{fields}", "--json"))
        operator.run(f"tenant {change['action']} by-options {options}")
        tenants = operator.tenants()
        assert settings_of(tenants["by-file"]) == settings_of(tenants["by-options"])
        settings |= change["after"]
        actual = settings_of(tenants["by-file"])
        assert settings == actual.pop("quotas") | actual
        assert operator.apply(f"[tenants.by-file]\n{fields}") == ""


SAVED = '# Größe\n[tenants.12]  # a comment\ndisplay = "Café"'


@pytest.mark.parametrize(
    "content",
    [
        SAVED.encode("utf-8-sig"),
        SAVED.replace("\n", "\r\n").encode("utf-16"),
        codecs.BOM_UTF16_BE + SAVED.encode("utf-16-be"),
        SAVED.encode("utf-16-le"),
    ],
)
def test_file_and_standard_input_work_as_people_save_them(operator, monkeypatch, content):
    output = operator.apply(content, "--dry-run")
    assert output.split()[3:] == ["12", "create", "plan:", "standard,", "display:", "Café"]
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(content)))
    assert operator.run("tenant apply - --dry-run") == output


@pytest.mark.parametrize("content", [b"", codecs.BOM_UTF16_LE, "# nothing yet", "[tenants]"])
def test_file_without_tenants_changes_nothing(operator, content):
    assert json.loads(operator.apply(content, "--json")) == []


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("[tenants.a]\n[tenants.a]", "line 2, column 11): write each table and each key only once"),
        ("[tenants.a]\nweight = 1\nweight = 2", "only once"),
        ("tenants:\n  a: {}", "tenants.toml is not valid TOML"),
        (SAVED.encode("cp1252"), "is not valid UTF-8"),
        ("[[tenants]]\nid = 'a'", "tenants must be a table, got a list"),
        ("[tenant.a]", "'tenant' is outside [tenants]"),
    ],
)
def test_file_of_another_form_is_rejected(operator, content, message):
    operator.apply(content, code=64)
    assert message in operator.messages


MISTAKES = {
    "[tenants.Upper]": "did you mean 'upper'?",
    "[tenants.shop.eu]": "must not contain dots, got 'shop.eu'",
    "[tenants.1.5]": "must not contain dots, got '1.5'",
    '[tenants."a.b"]': "must consist of a-z, 0-9 and hyphens",
    '[tenants.""]': "must consist of a-z, 0-9 and hyphens",
    f"[tenants.{'x' * 64}]": "is 1 to 63",
    '[tenants." valid"]': "has valid twice",
    "[tenants.a]\nplan = 'gold'": "tenant 'a': there is no plan 'gold': plans are free,",
    "[tenants.b]\nwieght = 1": "did you mean weight?",
    "[tenants.c]\nheld = 1": "did you mean quotas.held?",
    "[tenants.d.quota]\nheld = 1": "did you mean quotas?",
    "[tenants.e]\nquotas.sesions = 1": "did you mean sessions?",
    "[tenants.f]\nquotas.ttl_ms = 99": "quota ttl_ms is 100 to 86400000, not 99",
    "[tenants.g]\nweight = 0": "a weight is 1 to 1000",
    "[tenants.h]\nweight = true": "must be an integer without quotes, got true",
    "[tenants.i]\ndisplay = 2024": "must be a quoted string, got 2024",
    '[tenants.j]\ndisplay = "a\\nb"': "control characters",
    f"[tenants.k]\ndisplay = '{TENANT_KEY}'": "must not contain an API key",
    f"[tenants.l]\napi_key = '{TENANT_KEY}'": "'holdfast key create'",
    "[tenants.m]\npool = 'defualt'": "there is no pool defualt: did you mean default?",
    "[tenants.default]\npool = 'eu'": "pool must be default, got eu",
    "[tenants.n.quotas]\nweight = 2": "move it directly below [tenants.n]",
    "[tenants.o]\nquotas = { in_flight = 1, in-flight = 2 }": "given twice",
    "[tenants.p]\ncolour = 1": "expected one of display, plan, weight, quotas\n",
}


def test_all_errors_are_reported_and_nothing_changes(operator):
    before = operator.tenants()
    assert operator.apply("\n".join(["[tenants.valid]", *MISTAKES]), code=64) == ""
    assert [message for message in MISTAKES.values() if message not in operator.messages] == []
    assert f"nothing was changed: fix {len(MISTAKES)} errors" in operator.messages
    assert TENANT_KEY not in operator.messages
    assert operator.tenants() == before


def test_file_may_fill_the_cluster_but_not_exceed_its_limit(operator, monkeypatch):
    before = operator.tenants()
    monkeypatch.setattr(_tenant_apply, "TENANTS_MAX", len(before) + 1)
    operator.apply("[tenants.last]\n[tenants.default]", "--dry-run")
    operator.apply("[tenants.last]\n[tenants.beyond]", code=64)
    assert f"got {len(before)} existing and 2 new ones" in operator.messages
    assert operator.tenants() == before


def test_only_an_operators_admin_key_applies_and_a_read_key_may_try(operator, monkeypatch, cluster):
    monkeypatch.setenv("HOLDFAST_OPERATOR_KEY", operator.run("key create ci --tenant operator --role read").strip())
    assert "denied" in operator.apply("[tenants.denied]", "--dry-run")
    operator.apply("[tenants.denied]", code=77)
    assert "the role admin" in operator.messages
    monkeypatch.setenv("HOLDFAST_OPERATOR_KEY", cluster.api_key)
    operator.apply("[tenants.default]\nwieght = 1", "--dry-run", code=77)
    assert ("only the operator" in operator.messages, "did you mean weight" in operator.messages) == (True, True)


def test_change_is_repeated_after_a_rate_limit_and_a_lost_response(operator, monkeypatch):
    create, errors = Admin.create_tenant, [OutcomeUnknown("lost"), Throttled("slow down", 1)]

    async def unreliable(*arguments, **options):
        if len(errors) < 2:
            await create(*arguments, **options)
        raise errors.pop()

    monkeypatch.setattr(Admin, "create_tenant", unreliable)
    operator.apply("[tenants.retried]\nweight = 5")
    assert (errors, operator.tenants()["retried"]["weight"]) == ([], 5)


def test_interrupted_run_shows_what_it_did_and_the_next_does_the_rest(operator, monkeypatch):
    content, create = "[tenants.early]\n[tenants.late]", Admin.create_tenant

    async def failing(admin, tenant, **options):
        if tenant == "late":
            raise Unavailable("no leader")
        await create(admin, tenant, **options)

    with monkeypatch.context() as outage:
        outage.setattr(Admin, "create_tenant", failing)
        outage.setattr(_tenant_apply, "RETRY_FOR_S", 0)
        assert [each["id"] for each in json.loads(operator.apply(content, "--json", code=69))] == ["early"]
    assert ("after 1 of 2 changes" in operator.messages, "tenant late: no leader" in operator.messages) == (True, True)
    assert [each["id"] for each in json.loads(operator.apply(content, "--json"))] == ["late"]


@pytest.mark.long
def test_tenant_is_created_in_its_pool_and_stays_there(operator):
    operator.run("pool create second --groups 1")
    operator.apply("[tenants.placed]\npool = 'second'")
    assert operator.tenants()["placed"]["pool"] == "second"
    assert operator.apply("[tenants.placed]\npool = 'second'") == operator.apply("[tenants.placed]") == ""
    operator.apply("[tenants.placed]\npool = 'default'", code=64)
    assert "pool must be second, got default" in operator.messages


@pytest.mark.long
@pytest.mark.soak
@pytest.mark.timeout(600)
def test_file_fills_a_cluster_to_its_limit(operator, monkeypatch):
    with LocalCluster(shape=Shape(1, 1, 1)) as empty:
        for name, value in empty.environment.items():
            monkeypatch.setenv(name, value)
        content = "".join(f"[tenants.t{number}]\n" for number in range(TENANTS_MAX - len(operator.tenants())))
        operator.apply(f"{content}[tenants.beyond]", code=64)
        operator.apply(content)
        assert (operator.apply(content), len(operator.tenants())) == ("", TENANTS_MAX)


def test_own_plan_of_the_manual_sets_its_tenants_and_follows_edits(operator):
    content = blocks((ROOT / "docs" / "reference" / "tenants.md").read_text(), "toml")[0]
    planned = json.loads(operator.apply(content, "--dry-run --json"))
    assert json.loads(operator.apply(content, "--json")) == planned
    bank, exchange = (operator.tenants()[name] for name in ("bank", "exchange"))
    assert planned[0]["after"] == {"display": "bank", "plan": "gold", "weight": 50, **bank["quotas"]}
    assert (bank["plan"], bank["quotas"]["burst"], bank["quotas"]["sessions"]) == ("gold", 40_000, 10_000)
    assert exchange["quotas"] == bank["quotas"] | {"sessions": 50_000}
    assert operator.apply(content) == ""

    changes = json.loads(operator.apply(content.replace("500_000", "7"), "--json"))
    assert [each["after"] for each in changes] == [{"held": 7}] * 2
    assert operator.tenants()["exchange"]["quotas"]["held"] == 7
    operator.run("tenant set bank --plan gold", code=64)
    assert "'holdfast tenant apply'" in operator.messages


def test_plan_may_follow_its_tenants_and_a_tenants_rate_sets_its_burst(operator):
    operator.apply("[tenants.small]\nplan = 'Tiny'\nquotas.rate = 4\n[plans.TINY]\nbase = 'free'\nquotas.burst = 99")
    small = operator.tenants()["small"]
    assert (small["plan"], small["weight"], small["quotas"]["burst"]) == ("tiny", 1, 8)


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("[plans.free]", "a built-in plan cannot be changed"),
        ("[plans.a]\n[plans.A]", "has a twice"),
        ('[plans."a b"]', "a plan's name must be 1 to 64"),
        (f"[plans.{'x' * 64}]\n[plans.{'x' * 65}]", "a plan's name must be 1 to 64"),
        (
            "[plans.a]\nrate = 1\n[tenants.a]\nplan = 'a'",
            "plan 'a': there is no field 'rate': did you mean quotas.rate?",
        ),
        ("[plans.a]\n[plans.b]\nbase = 'a'", "base must be one of free, standard, unlimited, got 'a'"),
        ("[plans.a.quotas]\nweight = 2", "move it directly below [plans.a]"),
        ("[plans.gold]\n[tenants.a]\nplan = 'glod'", "plans are free, standard, unlimited, gold"),
        ("[plan.a]", "such as [plans.gold]"),
        ("[[plans]]", "plans must be a table, got a list"),
        ("plans.a = 1", "the entry must be a table"),
    ],
)
def test_mistake_in_a_plan_causes_one_error(operator, content, message):
    operator.apply(content, code=64)
    assert (message in operator.messages, "fix 1 error" in operator.messages) == (True, True), operator.messages


def test_first_key_of_a_new_tenant_is_explained_and_can_be_replaced_or_removed(operator):
    operator.apply("[tenants.rotated]\n[tenants.revoked]")
    assert "named first, whose secret nobody has" in operator.messages
    (rotated,), (revoked,) = (operator.tenants()[name]["keys"] for name in ("rotated", "revoked"))
    assert (rotated["name"], rotated["id"] in operator.run("tenant show rotated")) == ("first", True)
    assert operator.run(f"key rotate {rotated['id']} --overlap 0").startswith("hf_")
    operator.run(f"key revoke {revoked['id']}")
    assert operator.tenants()["revoked"]["keys"] == []


def test_audit_rows_tell_keys_apart_and_show_readable_times(operator, monkeypatch):
    operator.apply("[tenants.audited]")
    keys = [operator.run("key create worker --tenant audited --role admin").strip() for _ in range(2)]
    for key in keys:
        monkeypatch.setenv("HOLDFAST_OPERATOR_KEY", key)
        operator.run("key create brief --expires 30d")
    rows = operator.run("audit --action key.create --limit 2").splitlines()[1:]
    for row, key in zip(rows, reversed(keys), strict=True):
        assert row.split()[8:10] == ["audited", key.split("_")[1]]
        assert re.search(r"expires: \d{4}-\d\d-\d\dT[\d:]{8}Z$", row)
    (record,) = json.loads(operator.run("audit --limit 1 --json"))
    assert (record["target_tenant"], type(record["after"]["expires_ms"])) == ("audited", int)


def test_reason_is_audited_only_if_the_tenant_was_suspended(operator):
    operator.apply("[tenants.unpaid]")
    operator.run("tenant suspend operator --reason never", code=1)
    operator.run(f"tenant suspend unpaid --reason {'x' * 257}", code=64)
    assert operator.tenants()["unpaid"]["state"] == "active"
    operator.run(f"tenant suspend unpaid --reason {'x' * 256}")
    operator.run(f"tenant suspend unpaid --reason leaked:{TENANT_KEY}")
    assert operator.tenants()["unpaid"]["state"] == "suspended"
    rows = operator.run("audit --action tenant.suspend")
    assert ("reason: leaked:hf_" in rows, TENANT_KEY in rows, "never" in rows) == (True, False, False)
