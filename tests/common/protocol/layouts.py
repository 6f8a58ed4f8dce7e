"""Describes the layouts that Holdfast stores or sends by position, and records them in ``layouts.txt``.

Run ``python -m tests.common.protocol.layouts`` to record them again. Positional structs, the protocol's enums, binary
headers, decoders of plain tuples and the history's tables are found automatically, with every type that they contain.
They are recorded without their module, so that moving one changes nothing.
"""

from __future__ import annotations

import enum
import pkgutil
import re
import sqlite3
import struct
from collections.abc import Iterable, Iterator
from contextlib import closing
from importlib import import_module
from pathlib import Path
from types import ModuleType

import msgspec
from msgspec import inspect

from holdfast_shard.recorder import schema

RECORDING = Path(__file__).with_name("layouts.txt")

PACKAGES = (
    "holdfast.core", "holdfast._transport", "holdfast_common", "holdfast_agent", "holdfast_router", "holdfast_shard",
    "holdfast_cli.commands",
)  # fmt: skip
FOREIGN_FORMATS = ("holdfast_agent.callers", "holdfast_common.servers.proxies")
"""The modules whose binary layouts belong to the operating system or to another project."""
LISTED = {
    "holdfast_common.protocol.admin.days": "CSV_COLUMNS",
    "holdfast_common.protocol.frames": """
        SDK_HELD FOLLOWS_SLOT_TABLE.* PROCESS_SHIFT HAND_OVER_FLAG RELEASED_.* ENDED_BY_OWNER REFUSABLE ALLOWS_HANDOVERS
        REGISTRATION_INDEX DURATION_BUCKETS FIRST_HOLDER_ONLY FROM_OWNER WITHOUT_ROWS
    """,
    "holdfast_common.protocol.history": "TO_.*",
    "holdfast_common.protocol.redis_keys": "HASH_PREFIX",
    "holdfast_common.protocol.session_notes": "Note _MAGIC PART_VIEW_FLAG OWN_PART",
    "holdfast_common.protocol.usage": ".*_REFUSALS .*_NAMES .*_CAUSES FAILED_ACQUIRES FAILURES WITH_KEYS",
    "holdfast_common.servers.telemetry.histogram": "BOUNDS_S",
    "holdfast_router.status": "USAGE_QUOTAS",
    "holdfast_shard.backup.file": "_Cluster Part MAGIC VERSION _CLUSTER _PART _CHUNK _END",
    "holdfast_shard.formation": "Formation .*_VERSION VERSION_.*",
    "holdfast_shard.founding.record": "Record",
    "holdfast_shard.machine.base": ".*_VERSION",
    "holdfast_shard.machine.handlers.lock_views": "GRANT_KIND_NAMES",
    "holdfast_shard.machine.meta": "SNAPSHOT_VERSION.*",
    "holdfast_shard.machine.meta_state.share_rules": "HELD SESSIONS",
    "holdfast_shard.machine.records": "LAPSED",
    "holdfast_shard.machine.snapshots.format": """
        VERSION.* GLOBALS CLIENTS LOCKS SESSIONS HISTORY REQUEST_IDS UNFREED MOVES
    """,
    "holdfast_shard.machine.table.account": "_REASON_COUNT",
    "holdfast_shard.machine.table.rows": "GRANTED_.* RESOURCE_.*",
    "holdfast_shard.machine.table.work": "GRANT_NEXT SCAN_DESCENDANTS GRANT_TO_CLAIM RECALL END_CLAIMS",
    "holdfast_shard.node.cluster.known_tokens": "_TokensFile",
    "holdfast_shard.node.cluster.members": "_MembersFile",
    "holdfast_shard.raft.log": "REGULAR NO_OP CONFIG",
    "holdfast_shard.raft.segments": """
        SEGMENT ENTRY TRUNCATE VOTE SNAPSHOT_START COMPACTED RELOCATED_ENTRY SYNC_RECORD TOMBSTONE LOG_KEPT LOG_REPLACED
        _VERSION.*
    """,
    "holdfast_shard.raft.snapshots": "MAGIC.* _END",
}  # fmt: skip
"""The patterns of the names whose value does not show that they belong to a format, by module."""

Layouts = dict[str, str]
"""The module of each layout, by its description: a title, followed by one indented line for each member."""


def current_layouts() -> Layouts:
    layouts: Layouts = {}
    for module in _modules():
        patterns = LISTED.get(module.__name__, "").split()
        for name, value in vars(module).items():
            is_listed = any(re.fullmatch(pattern, name) for pattern in patterns)
            if isinstance(value, type):
                if is_listed or _is_positional(value, module):
                    _name_of(inspect.type_info(value), layouts)
            elif is_listed:
                title = f"constant {module.__name__.rpartition('.')[2]}.{name}"
                text = _describe(title, map(repr, value)) if isinstance(value, tuple) else f"{title} = {value!r}"
                layouts[text] = module.__name__
            elif isinstance(value, struct.Struct):
                layouts[f"binary {name} = {value.format}"] = module.__name__
            elif isinstance(decoder := getattr(value, "__self__", value), msgspec.msgpack.Decoder):
                if "tuple[" in repr(decoder.type):
                    layouts[f"decoder {name} = {_name_of(inspect.type_info(decoder.type), layouts)}"] = module.__name__
                elif module.__name__.startswith("holdfast_shard.machine."):  # A group also stores some maps.
                    _name_of(inspect.type_info(decoder.type), layouts)
    return layouts | dict.fromkeys(_history_tables(), schema.__name__)


def recorded_layouts() -> set[str]:
    return set(re.split(r"\n(?! )", RECORDING.read_text().rstrip()))


def _modules() -> Iterator[ModuleType]:
    for package in map(import_module, PACKAGES):
        for found in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            if not found.name.endswith(".__main__") and found.name not in FOREIGN_FORMATS:
                yield import_module(found.name)


def _is_positional(cls: type, module: ModuleType) -> bool:
    if issubclass(cls, enum.Enum):
        # The SDK changes the ``__module__`` of the enums that it exports.
        return module.__name__.startswith("holdfast_common.protocol.") and bool(cls.__members__)
    return issubclass(cls, msgspec.Struct) and cls.__struct_config__.array_like


def _describe(title: str, members: Iterable[str]) -> str:
    return "\n    ".join([title, *members])


def _name_of(info: inspect.Type, layouts: Layouts) -> str:
    """Return a type's name, which is the same in every version of Python. Add the classes in it to ``layouts``."""
    match info:
        case inspect.Metadata():
            return _name_of(info.type, layouts)
        case inspect.UnionType():
            return " | ".join(sorted(_name_of(each, layouts) for each in info.types))
        case inspect.TupleType():
            return f"({', '.join(_name_of(each, layouts) for each in info.item_types)})"
        case inspect.CollectionType():
            return f"list[{_name_of(info.item_type, layouts)}]"
        case inspect.DictType():
            return f"dict[{_name_of(info.key_type, layouts)}, {_name_of(info.value_type, layouts)}]"
        case inspect.LiteralType():
            return " | ".join(sorted(map(repr, info.values)))
        case inspect.EnumType():
            members = (f"{name} = {member.value!r}" for name, member in info.cls.__members__.items())
            layouts[_describe(f"enum {info.cls.__name__}", members)] = info.cls.__module__
            return info.cls.__name__
        case inspect.StructType() | inspect.NamedTupleType() | inspect.DataclassType():
            fields = (f"{each.encode_name}: {_name_of(each.type, layouts)}{_default_of(each)}" for each in info.fields)
            layouts[_describe(_title_of(info), fields)] = info.cls.__module__
            return info.cls.__name__
    return type(info).__name__.removesuffix("Type").lower()


def _title_of(info: inspect.StructType | inspect.NamedTupleType | inspect.DataclassType) -> str:
    if not isinstance(info, inspect.StructType):
        return f"{'array' if isinstance(info, inspect.NamedTupleType) else 'map'} {info.cls.__name__}"
    words = ["array" if info.array_like else "map", info.cls.__name__]
    if info.tag is not None:
        words.append(f"tag={info.tag!r}")
    words += [name for name in ("omit_defaults", "forbid_unknown_fields") if getattr(info.cls.__struct_config__, name)]
    return " ".join(words)


def _default_of(field: inspect.Field) -> str:
    """Describe a field's default, which is its value in the data of the releases that lack it."""
    if field.required:
        return ""
    default = field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory()
    if default is msgspec.NODEFAULT:
        return " = unset"
    if isinstance(default, msgspec.Raw):
        default = bytes(default)
    return f" = {msgspec.to_builtins(default, builtin_types=(bytes,))!r}"


def _history_tables() -> Iterator[str]:
    with closing(sqlite3.connect(":memory:")) as database:
        database.executescript(schema.SCHEMA + schema.CHECKSUMS)
        for (table,) in database.execute("SELECT name FROM sqlite_master WHERE type = 'table'").fetchall():
            columns = database.execute("SELECT name, type, pk FROM pragma_table_info(?) ORDER BY cid", (table,))
            yield _describe(
                f"table {table}", (f"{name}: {kind}{f', key {key}' if key else ''}" for name, kind, key in columns)
            )


if __name__ == "__main__":
    RECORDING.write_text("".join(f"{layout}\n" for layout in sorted(current_layouts())))
