"""Generates the OpenAPI 3.1 document from the endpoint table and the request and response types."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any, get_args

import msgspec

from holdfast.errors import HoldfastError
from holdfast_common.protocol.admin.requests import AdminRequest, AdminResult
from holdfast_common.protocol.process_info import HEADER, LIST_PATTERN

from ..operations.error_statuses import PROBLEMS, problem_of_kind
from ..operations.recipe_requests import Observe, Observed
from ..operations.requests import LockState
from . import event_stream, heartbeat, responses
from .connection import HEAD_TOO_LARGE
from .endpoints import COMMON_ERRORS, ENDPOINTS, LOCK_STATE, OBSERVED_EXAMPLE, RECIPES, AdminAnswer, Endpoint
from .idempotency import KEY_CHARS_MAX, KEY_PATTERN
from .problem_details import MEDIA_TYPE, ProblemDetails

_REFERENCE = "#/components/schemas/{name}"
_HEADERS = {
    "X-Request-Id": "The request id that you sent, or one that the router generated.",
    "RateLimit": "The number of operations that the tenant has left, and the seconds until its allowance is refilled. "
    "It counts the operations of the whole tenant, not requests. The number is an estimate, because a router does not "
    "see all requests to the other routers.",
    "RateLimit-Policy": "The tenant's allowance of operations, and the length of its time window in seconds.",
    "Retry-After": "The number of seconds to wait before retrying.",
    "Idempotent-Replayed": "`true` if this is the stored response to an earlier request with the same key.",
    "ETag": "A weak validator of the lock state. It ignores elapsed and remaining times.",
    heartbeat.HEADER: "The milliseconds after which a waiting request gets its first heartbeat, if it requested them.",
}
_TAGS = {
    "locks": "Acquire, renew, release and inspect locks.",
    "sessions": "Hold many locks under one lease.",
    "recipes": "Run a job once per window, share out work, elect a leader, and guard a resource with a gate.",
    "batch": "Run many operations in one request.",
    "administer": "Manage tenants and API keys, and read usage and the audit log.",
    "health": "Check whether a router can serve requests.",
}
_DESCRIPTION = """\
Replicated, durable locks with leases and fencing tokens. Percent-encode a lock name in a path, including any slashes
(`orders%2F7`), and write a space as `%20`, not `+`. Many clients cannot send the names `.` and `..` in a path, and some
proxies decode `%2F`, so send such names in a body. Names and prefixes in a query string are percent-encoded UTF-8 too
(`caf%C3%A9`). A POST request takes its fields in the body, never in a query string. In a body, `30000.0` is accepted as
an integer, and `null` is treated as a missing field. The length limits for names and metadata are in UTF-8 bytes,
although OpenAPI can express them only in characters. `expires_in_ms` counts from when you sent the request. It may
exceed `ttl_ms` by the time that the request took, and is reduced by 1 % to allow for clock drift.
Errors are `application/problem+json`; use `code` to tell them apart.\
"""


def document(server: str = "/") -> dict[str, Any]:
    endpoint_types = [
        kind
        for each in ENDPOINTS
        for kind in (each.body, each.query, each.result, each.request_type)
        if kind is not None
    ]
    kinds = [
        *(kind for kind in dict.fromkeys(endpoint_types) if kind != AdminRequest),
        Observe,
        Observed,
        ProblemDetails,
    ]
    types = _SchemaRegistry()
    types.add(kinds)
    types.add([AdminRequest, *get_args(AdminResult)], "Admin")
    _require(types.components["AdminRotateKey"], "overlap_ms")
    paths: dict[str, dict[str, Any]] = {}
    for endpoint in ENDPOINTS:
        paths.setdefault(endpoint.path, {})[endpoint.method.lower()] = _operation(endpoint, types)
    error_responses = _error_responses(COMMON_ERRORS, types)
    paths[event_stream.PATH] = event_stream.watch_path_item(types.references[LockState], LOCK_STATE, error_responses)
    paths[event_stream.OBSERVE_PATH] = event_stream.observe_path_item(
        types.schema_of(Observe)["properties"]["name"], types.references[Observed], OBSERVED_EXAMPLE, error_responses
    )
    for path, condition in (
        ("/healthz", "the process is alive"),
        ("/readyz", "the router can serve requests (with ?whole=1, for every group)"),
    ):
        paths[path] = {"get": _probe_operation(path, condition, types)}
    for path, methods in paths.items():
        for operation in methods.values():
            _add_header_references(operation, is_charged=path.startswith("/v1/"))
    results = [types.references[kind] for kind in get_args(AdminResult)]
    types.schema_of(AdminAnswer)["properties"]["result"] = {"anyOf": results}
    types.schema_of(ProblemDetails)["properties"]["code"]["enum"] = sorted(
        {problem.slug for problem in PROBLEMS.values()} | responses.CODES
    )
    _allow_null(types.components, paths)
    return {
        "openapi": "3.1.0",
        "info": {
            "title": "Holdfast", "version": "1", "description": _DESCRIPTION,
            "license": {"name": "Apache-2.0", "identifier": "Apache-2.0"},
        },
        "servers": [{"url": server}],
        "security": [{"key": []}],
        "tags": [{"name": name, "description": text} for name, text in _TAGS.items()],
        "paths": paths,
        "components": {
            "schemas": _referenced_schemas(types.components, paths),
            "headers": {
                name: {"description": text, "schema": {"type": "string"}} for name, text in _HEADERS.items()
            },
            "securitySchemes": {"key": {"type": "http", "scheme": "bearer", "description": "An API key, `hf_…`."}},
        },
    }  # fmt: skip


def _referenced_schemas(schemas: dict[str, Any], paths: dict[str, Any]) -> dict[str, Any]:
    """Return only the schemas that ``paths`` refers to. This drops request types that combine path, query and body."""
    used: set[str] = set()
    pending = [msgspec.json.encode(paths)]
    while pending:
        for name in set(re.findall(rb'"#/components/schemas/(\w+)"', pending.pop())):
            if (schema_name := name.decode()) not in used:
                used.add(schema_name)
                pending.append(msgspec.json.encode(schemas[schema_name]))
    return {name: schema for name, schema in schemas.items() if name in used}


def _require(schema: dict[str, Any], name: str) -> None:
    """Mark a field as required that only the SDK's protocol may omit."""
    field = schema["properties"][name]
    given = next(each for each in field["anyOf"] if each["type"] != "null")
    schema["properties"][name] = {**given, "description": field["description"]}
    schema["required"].append(name)


def _allow_null(schemas: dict[str, Any], paths: dict[str, Any]) -> None:
    """Make every optional request field accept null."""
    bodies = {path: [each.get("requestBody") for each in methods.values()] for path, methods in paths.items()}
    for schema in _referenced_schemas(schemas, bodies).values():
        fields = schema.get("properties", {})
        for name in fields.keys() - set(schema.get("required", ())):
            metadata = {key: fields[name].pop(key) for key in ("default", "description") if key in fields[name]}
            fields[name] = {"anyOf": [fields[name], {"type": "null"}], **metadata}


def _add_header_references(operation: dict[str, Any], *, is_charged: bool) -> None:
    """Add references to the applicable headers to each response of an operation."""
    is_idempotent = _IDEMPOTENCY_PARAM in operation.get("parameters", ())
    for status, response in operation["responses"].items():
        header_names = ["X-Request-Id"]
        if is_charged and status < "300":
            header_names += ["RateLimit", "RateLimit-Policy"]
        if is_idempotent:
            header_names.append("Idempotent-Replayed")
        if status in ("429", "503"):
            header_names.append("Retry-After")
        if operation["operationId"] == "getLock" and status in ("200", "304"):
            header_names.append("ETag")
        if operation["operationId"] == "hold":
            header_names.append(heartbeat.HEADER)
        response["headers"] = {name: {"$ref": f"#/components/headers/{name}"} for name in header_names}


def _to_markdown(text: str, prefix: str) -> str:
    """Convert a docstring from reStructuredText to CommonMark, and add ``prefix`` to the type names in it."""
    return re.sub(r"(`+)(.+?)\1", r"`\2`", re.sub(r":class:`(\w+)`", rf"`{prefix}\1`", text))


class _SchemaRegistry:
    def __init__(self) -> None:
        self.references: dict[Any, dict[str, Any]] = {}
        self.components: dict[str, Any] = {}

    def add(self, kinds: list[Any], prefix: str = "") -> None:
        """Add the schemas of these types and of their nested types. ``prefix`` avoids clashes between schema names."""
        template = _REFERENCE.format(name=prefix + "{name}")
        references, components = msgspec.json.schema_components(kinds, ref_template=template)
        self.references |= dict(zip(kinds, references, strict=True))
        for name, component in components.items():
            if "description" in component:
                component["description"] = _to_markdown(component["description"], prefix)
            if "title" in component:
                component["title"] = prefix + name  # Code generators use the title as the class name.
            self.components[prefix + name] = component

    def schema_of(self, kind: Any) -> dict[str, Any]:
        """Return the schema of a type, instead of a reference to it."""
        schema: dict[str, Any] = self.components[self.references[kind]["$ref"].rpartition("/")[2]]
        return schema


def _operation(endpoint: Endpoint, types: _SchemaRegistry) -> dict[str, Any]:
    operation: dict[str, Any] = {
        "operationId": endpoint.id,
        "summary": endpoint.summary,
        "description": _description_of(endpoint, types),
        "tags": ["recipes" if endpoint in RECIPES else _tag_of(endpoint.id)],
        "parameters": [*_path_parameters(endpoint, types), *_query_parameters(endpoint, types)],
        "responses": _responses(endpoint, types),
    }
    if endpoint.replays:
        operation["parameters"].append(_IDEMPOTENCY_PARAM)
    if endpoint.id == "hold":
        operation["parameters"].append(
            _IDEMPOTENCY_PARAM | {"description": "With `resumable`, a retry gets the same grant."}
        )
    if endpoint.waits or endpoint.id in ("createSession", "batch"):
        operation["parameters"].append(_PROCESS_PARAM)
    if endpoint.id == "getLock":
        operation["parameters"].append(_IF_NONE_MATCH)
        operation["responses"]["304"] = {"description": "Nothing has changed except elapsed and remaining times"}
    if endpoint.body is not None:
        media: dict[str, Any] = {"schema": types.references[endpoint.body]}
        if endpoint.example:
            media["example"] = endpoint.example
        operation["requestBody"] = {"required": _is_body_required(endpoint), "content": {"application/json": media}}
    return operation


def _description_of(endpoint: Endpoint, types: _SchemaRegistry) -> str:
    if not isinstance(endpoint.request_type, type):
        return (
            "The `type` field selects the request. Each request type documents which API keys may send it. "
            "The largest `limit` is 50 for `trace.list`, 100 for `usage.list` and `lock.contended`, 512 for "
            "`lock.history`, and 1,000 for `usage.days`, `cluster.events`, `lock.lost`, `lock.timeouts`, `job.list` "
            "and `job.runs`."
        )
    description: str = types.schema_of(endpoint.request_type).get("description", endpoint.summary)
    return description


def _tag_of(name: str) -> str:
    if name in ("batch", "administer"):
        return name
    return "sessions" if "ession" in name else "locks"


def _is_body_required(endpoint: Endpoint) -> bool:
    if not isinstance(endpoint.body, type):
        return True
    return any(field.required for field in msgspec.structs.fields(endpoint.body))


_IDEMPOTENCY_PARAM = {
    "name": "Idempotency-Key", "in": "header", "required": False,
    "description": "Send the same key with every retry. The request runs once, and retries get the first response.",
    "schema": {"type": "string", "minLength": 1, "maxLength": KEY_CHARS_MAX, "pattern": f"^({KEY_PATTERN})$"},
}  # fmt: skip
_PROCESS_PARAM = {
    "name": HEADER, "in": "header", "required": False,
    "description": "The host, process id and program that others see for the locks and sessions of this request. "
    "Each field is optional, and a lock in a session has the session's description by default.",
    "schema": {"type": "string", "pattern": LIST_PATTERN, "examples": ["host=web-1,pid=4711,program=billing"]},
}  # fmt: skip
_IF_NONE_MATCH = {
    "name": "If-None-Match", "in": "header", "required": False, "description": "The `ETag` of an earlier response.",
    "schema": {"type": "string", "examples": ['W/"1f2e3d"']},
}  # fmt: skip


def _path_parameters(endpoint: Endpoint, types: _SchemaRegistry) -> list[dict[str, Any]]:
    names = re.findall(r"{(\w+)}", endpoint.path)
    if not names:
        return []
    properties = types.schema_of(endpoint.request_type)["properties"]
    return [
        {
            "name": name, "in": "path", "required": True,
            "schema": {key: part for key, part in properties[name].items() if key != "default"} | {"minLength": 1},
            "description": "The value must be percent-encoded, including any slashes.",
        }
        for name in names
    ]  # fmt: skip


def _query_parameters(endpoint: Endpoint, types: _SchemaRegistry) -> list[dict[str, Any]]:
    if endpoint.query is None:
        return []
    schema = types.schema_of(endpoint.query)
    required = schema.get("required", [])
    return [
        {"name": name, "in": "query", "required": name in required, "schema": part}
        for name, part in schema["properties"].items()
    ]


def _responses(endpoint: Endpoint, types: _SchemaRegistry) -> dict[str, Any]:
    media: dict[str, Any] = {"schema": types.references[endpoint.result]}
    if endpoint.example_result:
        media["example"] = endpoint.example_result
    if endpoint.streams:
        content = {event_stream.MEDIA_TYPE: {"schema": {"type": "string"}, "example": event_stream.HOLD_EXAMPLE}}
        description = event_stream.HOLD_DESCRIPTION
        if endpoint.id == "hold":
            content[event_stream.GRANT_MEDIA_TYPE] = media
            description += event_stream.GRANT_DESCRIPTION
        return {"200": {"description": description, "content": content}} | _error_responses(
            endpoint.problems, types, with_body=True
        )
    success: dict[str, Any] = {str(endpoint.status): {"description": "Success", "content": {"application/json": media}}}
    return success | _error_responses(endpoint.problems, types, with_body=endpoint.body is not None)


def _error_responses(
    kinds: Iterable[type[HoldfastError]], types: _SchemaRegistry, *, with_body: bool = False
) -> dict[str, Any]:
    codes: dict[int, list[str]] = {}
    for kind in kinds:
        problem = problem_of_kind(kind)
        codes.setdefault(problem.http, []).append(f"`{problem.slug}`: {problem.title}")
    codes[404] = codes.get(404, ["`not-found`: There is no such path"])
    codes[431] = [f"`{HEAD_TOO_LARGE.code}`: {HEAD_TOO_LARGE.title}"]
    if with_body:
        codes[408] = ["`request-timeout`: The request body arrived too slowly"]
        codes[415] = ["`unsupported-media-type`: The body must be application/json"]
    content = {MEDIA_TYPE: {"schema": types.references[ProblemDetails]}}
    return {str(code): {"description": "; ".join(titles), "content": content} for code, titles in sorted(codes.items())}


def _probe_operation(path: str, condition: str, types: _SchemaRegistry) -> dict[str, Any]:
    by_status: dict[str, Any] = {"200": {"description": f"Yes: {condition}"}}
    if path == "/readyz":
        problem = {MEDIA_TYPE: {"schema": types.references[ProblemDetails]}}
        by_status["503"] = {"description": "The router is not ready", "content": problem}
    return {
        "operationId": path[1:], "summary": f"Check whether {condition}",
        "description": "A probe for monitoring systems.",
        "tags": ["health"], "security": [], "responses": by_status,
    }  # fmt: skip


def encoded(spec: dict[str, Any]) -> bytes:
    return msgspec.json.format(msgspec.json.encode(spec), indent=1)
