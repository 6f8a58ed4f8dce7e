"""The effect of a log entry does not depend on the version of Python or of any library."""

from __future__ import annotations

import ast
import json
from contextlib import closing
from pathlib import Path

import msgspec
import pytest

import holdfast_shard.machine
from holdfast_common.protocol.changes import Change, Changed, CreateKey, CreateTenant, RotateKey, SetTenant
from holdfast_common.protocol.errors import Code
from holdfast_common.protocol.frames import Kind, Options, Status, decode_answer_list, encode
from holdfast_common.protocol.levels import COORDINATING_LEVEL, HARDENED_LEVEL
from holdfast_common.protocol.limits import DISPLAY_BYTES_MAX
from holdfast_common.protocol.messages import NodeRecord
from holdfast_common.protocol.security.api_keys import DIGEST_BYTES, SALT_BYTES
from holdfast_common.protocol.tenants import PLANS, KeyRole
from holdfast_common.protocol.text.characters import PYTHONS
from holdfast_shard.formation import load_directory
from holdfast_shard.machine import Control, MetaMachine, build_entry
from holdfast_shard.machine.meta_state.text_rules import PythonUnknown, quoted
from holdfast_shard.raft.disk import RealDisk
from tests.shard.machine.driver import Op, frame, section
from tests.shard.node.processes import Caller, NodeProcess, operate, run, until_leads
from tests.support.ports import free_addresses
from tests.support.tenants import OPERATOR_KEY, key_of, key_text, meta_of

from .samples import SAMPLES, unpack

OPERATOR = OPERATOR_KEY.split("_")[1]
PINK_HEART = "\U0001fa77"
"""Printable from Python 3.12 on."""
TIRED_FACE = "\U0001fae9"
"""Printable from Python 3.14 on."""


def tenant(name, display="", plan="standard", key=None):
    return CreateTenant(name, display, plan, 10, PLANS["standard"].quotas, key)


def key(name="key", prefix="", role=KeyRole.LOCKS):
    return key_of(key_text("some"), role, prefix, name)


def request(action, number, actor=OPERATOR):
    change = Change(number.to_bytes(16, "big"), actor, "10.0.0.1:5", 1, action)
    return frame(0, section(0, 0, [Op(Kind.CHANGE, options=Options(change=encode(change)))]))


class Replica:
    def __init__(self, level, python=None):
        record = msgspec.structs.replace(meta_of(), nodes=(NodeRecord(1, "a:1", "identity"),))
        self.machine = MetaMachine(record, level, python)

    def apply(self, group_request):
        result = self.machine.apply(self.machine.applied_index + 1, 1, build_entry(1, 10, [group_request]))
        return decode_answer_list(result.answers[0])[0]

    def make(self, action, actor=OPERATOR):
        return msgspec.convert(self.apply(request(action, self.machine.applied_index, actor)).details[0], Changed)

    def announce(self, address):
        return self.apply(frame(0, section(0, 0, [Op(Kind.ANNOUNCE, name=address, token=1)]))).statuses[0]

    def restored(self, python=None):
        other = Replica(1, python)
        other.machine.restore(list(self.machine.export()))
        return other


LABELLED = {
    "display name": lambda label: tenant("shop", label),
    "plan": lambda label: tenant("shop", plan=label),
    "name of the first key": lambda label: tenant("shop", key=key(label)),
    "new display name": lambda label: SetTenant("tenant1", display=label),
    "new plan": lambda label: SetTenant("tenant1", plan=label),
    "name of a key": lambda label: CreateKey("tenant1", key(label)),
    "prefix of a key": lambda label: CreateKey("tenant1", key(prefix=label)),
}
every_label = pytest.mark.parametrize("labelled", LABELLED.values(), ids=LABELLED)


@every_label
def test_labels_follow_the_same_rule_as_lock_names_at_level_5_and_above(labelled):
    for label in (PINK_HEART, "a\u200db\xa0", "\U00050000"):
        assert Replica(HARDENED_LEVEL, "3.11").make(labelled(label)).code == 0
    for label in ("a\nb", "\x7f", "\x9f", "x" * 1000):
        assert Replica(HARDENED_LEVEL).make(labelled(label)).code == Code.INVALID


def test_rule_for_labels_changes_at_the_log_entry_that_raises_the_level():
    replica = Replica(COORDINATING_LEVEL, "3.11")
    assert replica.make(tenant("shop", PINK_HEART)).code == Code.INVALID
    replica.machine.apply(2, 1, build_entry(1, 10, [], Control(HARDENED_LEVEL)))
    assert replica.restored().make(tenant("shop", PINK_HEART)).code == 0
    assert replica.make(tenant("shop", PINK_HEART)).code == 0


@every_label
def test_below_level_5_an_ambiguous_label_is_validated_as_the_configured_python_would(labelled):
    accepted = {
        label: [python for python in PYTHONS if Replica(1, python).restored(python).make(labelled(label)).code == 0]
        for label in (PINK_HEART, TIRED_FACE, "\U00050000")
    }
    assert accepted == {PINK_HEART: list(PYTHONS[1:]), TIRED_FACE: list(PYTHONS[3:]), "\U00050000": []}


@every_label
def test_below_level_5_a_replica_stops_at_an_ambiguous_label_if_no_python_is_configured(labelled):
    with pytest.raises(PythonUnknown, match="U0001fa77"):
        Replica(COORDINATING_LEVEL).make(labelled(PINK_HEART))


def test_unambiguous_label_needs_no_configured_python_version():
    replica = Replica(COORDINATING_LEVEL)
    for label in (f"{PINK_HEART}\u200d", PINK_HEART * DISPLAY_BYTES_MAX):
        refusal = replica.make(tenant("shop", label)).message
        assert refusal == f"a tenant's display name is printable text of at most {DISPLAY_BYTES_MAX} bytes"
    assert replica.make(tenant("shop", "Läden \U0001f600")).code == 0


def test_ambiguous_labels_in_a_snapshot_do_not_block_later_changes():
    writer = Replica(COORDINATING_LEVEL, "3.12")
    writer.make(tenant("shop", PINK_HEART, PINK_HEART, key(PINK_HEART, PINK_HEART)))
    reader = writer.restored()
    for replica in (writer, reader):
        assert replica.make(SetTenant("shop", weight=2)).code == 0
        assert replica.make(RotateKey(key().id, "r" * 12, bytes(SALT_BYTES), bytes(DIGEST_BYTES))).code == 0
    assert reader.machine.digest == writer.machine.digest


def test_validity_of_a_port_with_new_unicode_digits_depends_on_the_level_and_the_configured_python():
    address = "b:\U00011f50"
    assert Replica(COORDINATING_LEVEL, "3.11").announce(address) == Status.INVALID
    assert Replica(COORDINATING_LEVEL, "3.12").announce(address) == Status.OK
    assert Replica(HARDENED_LEVEL, "3.12").announce(address) == Status.INVALID
    assert Replica(HARDENED_LEVEL).announce("b:2") == Replica(COORDINATING_LEVEL).announce("b:\u0661") == Status.OK
    with pytest.raises(PythonUnknown):
        Replica(COORDINATING_LEVEL).announce(address)


def test_refusal_quotes_prefix_identically_in_every_python_version():
    replica, prefix = Replica(HARDENED_LEVEL), f"{TIRED_FACE}\u200d/"
    admin = key(prefix=prefix, role=KeyRole.ADMIN)
    replica.make(CreateKey("tenant1", admin))
    other = key_of(key_text("other"), KeyRole.LOCKS, "elsewhere/", "other")
    assert replica.make(CreateKey("tenant1", other), admin.id).message.endswith(f"begins with '{prefix}'")
    for printable in ("", "a/", "it's", '"a"', '"it\'s"', "a\\b", "ü"):
        assert quoted(printable) == repr(printable)


def test_from_level_5_the_response_to_an_undecodable_change_does_not_quote_the_decoder():
    changes = [Op(Kind.CHANGE, options=Options(change=bad)) for bad in (b"", b"\xc1", encode([1]), b"\x91" * 5000)]
    answers = Replica(HARDENED_LEVEL).apply(frame(0, section(0, 0, changes)))
    assert len({tuple(detail[2:4]) for detail in answers.details.values()}) == 1


UNICODE_METHODS = {
    *("isprintable", "isdecimal", "isdigit", "isnumeric", "isalpha", "isalnum", "isspace", "isidentifier"),
    *("islower", "isupper", "lower", "upper", "casefold", "title", "capitalize"),
}
HARMLESS = {
    ("responses.py", "isprintable"),  # a shortcut: no version prints a character that names must not have
    ("inspection.py", "isdecimal"),  # of a string that is ASCII
}


def test_state_machines_call_no_function_that_varies_between_python_versions():
    found = set()
    for file in Path(holdfast_shard.machine.__file__).parent.rglob("*.py"):
        for node in ast.walk(ast.parse(file.read_text())):
            if isinstance(node, ast.Attribute) and node.attr in UNICODE_METHODS:
                found.add((file.name, node.attr))
            elif isinstance(node, ast.Name) and node.id in ("hash", "repr", "unicodedata"):
                found.add((file.name, node.id))
    assert found <= HARMLESS


@pytest.mark.parametrize(("python", "number"), [("3.11", 3), ("3.12", 4)])
async def test_node_stops_at_an_ambiguous_log_entry_and_restarts_once_a_python_version_is_configured(
    tmp_path, python, number
):
    """A node of 0.4.0 has logged the creation of two tenants. The display name of the first is ``PINK_HEART``."""
    unpack(SAMPLES / "0.4.0-ambiguous-label.tar.xz", tmp_path)
    directory = tmp_path / "node-1"
    with closing(RealDisk(directory)) as disk:
        formation, _ = load_directory(disk)
    options = ("--listen", *free_addresses(1), "--raise-level")

    stopped = run("node", "--data", str(directory), *options)
    assert stopped.returncode == 3
    assert "--replay-as-python" in stopped.stderr
    assert "HOLDFAST_REPLAY_AS_PYTHON" in stopped.stderr

    node = NodeProcess(directory, *options, "--replay-as-python", python)
    try:
        caller = await until_leads(json.loads(msgspec.json.encode(formation)), [node.address], 0)
        answers = await operate(caller, request(tenant("mill", TIRED_FACE), 1, formation.tenants[0].keys[0].id), 0)
        assert msgspec.convert(answers.details[0], Changed).tenant == number
    finally:
        await Caller.close_all()
        assert node.stop() == 0


def test_node_rejects_an_unsupported_python_version_for_replay(tmp_path):
    refused = run("node", "--data", str(tmp_path), "--replay-as-python", "3.10")
    assert refused.returncode == 2
    assert "must be one of 3.11, " in refused.stderr
