"""Generates the OpenAPI 3.1 document from the endpoint table and the request and response types."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any, get_args

import msgspec

from holdfast.errors import HoldfastError
from holdfast.protocol.admin.requests import AdminRequest, AdminResult
from holdfast.protocol.process_info import HEADER, LIST_PATTERN

from ..operations.error_statuses import PROBLEMS, problem_of_kind
from ..operations.recipe_requests import Observe, Observed
from ..operations.requests import LockState
from . import event_stream, responses
from .connection import HEAD_TOO_LARGE
from .endpoints import ALWAYS, ENDPOINTS, LOCK_STATE, OBSERVED, RECIPES, AdminAnswer, Endpoint
from .idempotency import KEY_CHARS_MAX, KEY_PATTERN
from .problem_details import MEDIA_TYPE, ProblemDetails

_REFERENCE = "#/components/schemas/{name}"
_HEADERS = {
    "X-Request-Id": "The request id that you sent, or one that the router generated.",
    "RateLimit": "The number of operations that the tenant has left, and the seconds until its allowance is refilled.",
    "RateLimit-Policy": "The tenant's allowance of operations, and the length of its time window in seconds.",
    "Retry-After": "The number of seconds to wait before retrying.",
    "Idempotent-Replayed": "`true` if this is the stored response to an earlier request with the same key.",
    "ETag": "A weak validator of the lock state. It ignores elapsed and remaining times.",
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
(`orders%2F7`). Many clients cannot send the names `.` and `..` in a path, so send them in a body. `expires_in_ms`
counts from when you sent the request. Errors are `application/problem+json`; use `code` to tell them apart.\
"""


def document(server: str = "/") -> dict[str, Any]:
    found = [kind for one in ENDPOINTS for kind in (one.body, one.query, one.result, one.asked) if kind is not None]
    kinds = [*(kind for kind in dict.fromkeys(found) if kind != AdminRequest), Observe, Observed, ProblemDetails]
    types = _Types()
    types.add(kinds)
    types.add([AdminRequest, *get_args(AdminResult)], "Admin")
    paths: dict[str, dict[str, Any]] = {}
    for endpoint in ENDPOINTS:
        paths.setdefault(endpoint.path, {})[endpoint.method.lower()] = _operation(endpoint, types)
    refused = _problems(ALWAYS, types)
    paths[event_stream.PATH] = event_stream.described(types.references[LockState], LOCK_STATE, refused)
    paths[event_stream.OBSERVE_PATH] = event_stream.observe_described(
        types.shape(Observe)["properties"]["name"], types.references[Observed], OBSERVED, refused
    )
    for path, told in (
        ("/healthz", "the process is alive"),
        ("/readyz", "the router can serve requests (with ?whole=1, for every group)"),
    ):
        paths[path] = {"get": _probe(path, told, types)}
    for path, methods in paths.items():
        for operation in methods.values():
            _name_headers(operation, is_charged=path.startswith("/v1/"))
    results = [types.references[kind] for kind in get_args(AdminResult)]
    types.shape(AdminAnswer)["properties"]["result"] = {"anyOf": results}
    types.shape(ProblemDetails)["properties"]["code"]["enum"] = sorted(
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
            "schemas": _used(types.components, paths),
            "headers": {
                name: {"description": text, "schema": {"type": "string"}} for name, text in _HEADERS.items()
            },
            "securitySchemes": {"key": {"type": "http", "scheme": "bearer", "description": "An API key, `hf_…`."}},
        },
    }  # fmt: skip


def _used(schemas: dict[str, Any], paths: dict[str, Any]) -> dict[str, Any]:
    """Return only the schemas that ``paths`` refers to. This drops request types that combine path, query and body."""
    used: set[str] = set()
    left = [msgspec.json.encode(paths)]
    while left:
        for name in set(re.findall(rb'"#/components/schemas/(\w+)"', left.pop())):
            if (found := name.decode()) not in used:
                used.add(found)
                left.append(msgspec.json.encode(schemas[found]))
    return {name: schema for name, schema in schemas.items() if name in used}


def _allow_null(schemas: dict[str, Any], paths: dict[str, Any]) -> None:
    """Make every optional request field accept null."""
    bodies = {path: [each.get("requestBody") for each in methods.values()] for path, methods in paths.items()}
    for schema in _used(schemas, bodies).values():
        fields = schema.get("properties", {})
        for name in fields.keys() - set(schema.get("required", ())):
            told = {key: fields[name].pop(key) for key in ("default", "description") if key in fields[name]}
            fields[name] = {"anyOf": [fields[name], {"type": "null"}], **told}


def _name_headers(operation: dict[str, Any], *, is_charged: bool) -> None:
    """Add references to the applicable headers to each response of an operation."""
    takes_copies = _IDEMPOTENCY in operation.get("parameters", ())
    for status, answer in operation["responses"].items():
        named = ["X-Request-Id"]
        if is_charged and status < "300":
            named += ["RateLimit", "RateLimit-Policy"]
        if takes_copies:
            named.append("Idempotent-Replayed")
        if status in ("429", "503"):
            named.append("Retry-After")
        if operation["operationId"] == "getLock" and status in ("200", "304"):
            named.append("ETag")
        answer["headers"] = {name: {"$ref": f"#/components/headers/{name}"} for name in named}


def _markdown(text: str, prefix: str) -> str:
    """Convert a docstring from reStructuredText to CommonMark, and add ``prefix`` to the type names in it."""
    return re.sub(r"(`+)(.+?)\1", r"`\2`", re.sub(r":class:`(\w+)`", rf"`{prefix}\1`", text))


class _Types:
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
                component["description"] = _markdown(component["description"], prefix)
            if "title" in component:
                component["title"] = prefix + name  # Code generators use the title as the class name.
            self.components[prefix + name] = component

    def shape(self, kind: Any) -> dict[str, Any]:
        """Return the schema of a type, instead of a reference to it."""
        found: dict[str, Any] = self.components[self.references[kind]["$ref"].rpartition("/")[2]]
        return found


def _operation(endpoint: Endpoint, types: _Types) -> dict[str, Any]:
    found: dict[str, Any] = {
        "operationId": endpoint.id,
        "summary": endpoint.summary,
        "description": _description_of(endpoint, types),
        "tags": ["recipes" if endpoint in RECIPES else _tag_of(endpoint.id)],
        "parameters": [*_path_parameters(endpoint, types), *_query_parameters(endpoint, types)],
        "responses": _responses(endpoint, types),
    }
    if endpoint.replays:
        found["parameters"].append(_IDEMPOTENCY)
    if endpoint.id == "hold":
        found["parameters"].append(_IDEMPOTENCY | {"description": "With `resumable`, a retry gets the same grant."})
    if endpoint.waits or endpoint.id in ("createSession", "batch"):
        found["parameters"].append(_PROCESS)
    if endpoint.id == "getLock":
        found["parameters"].append(_IF_NONE_MATCH)
        found["responses"]["304"] = {"description": "Nothing has changed except elapsed and remaining times"}
    if endpoint.body is not None:
        media: dict[str, Any] = {"schema": types.references[endpoint.body]}
        if endpoint.example:
            media["example"] = endpoint.example
        found["requestBody"] = {"required": _is_required(endpoint), "content": {"application/json": media}}
    return found


def _description_of(endpoint: Endpoint, types: _Types) -> str:
    if not isinstance(endpoint.asked, type):
        return "The `type` field selects the request. Each request type documents which API keys may send it."
    description: str = types.shape(endpoint.asked).get("description", endpoint.summary)
    return description


def _tag_of(name: str) -> str:
    if name in ("batch", "administer"):
        return name
    return "sessions" if "ession" in name else "locks"


def _is_required(endpoint: Endpoint) -> bool:
    if not isinstance(endpoint.body, type):
        return True
    return any(field.required for field in msgspec.structs.fields(endpoint.body))


_IDEMPOTENCY = {
    "name": "Idempotency-Key", "in": "header", "required": False,
    "description": "Send the same key with every retry. The request runs once, and retries get the first response.",
    "schema": {"type": "string", "minLength": 1, "maxLength": KEY_CHARS_MAX, "pattern": f"^({KEY_PATTERN})$"},
}  # fmt: skip
_PROCESS = {
    "name": HEADER, "in": "header", "required": False,
    "description": "The host, process id and program that others see for the locks and sessions of this request.",
    "schema": {"type": "string", "pattern": LIST_PATTERN, "examples": ["host=web-1,pid=4711,program=billing"]},
}  # fmt: skip
_IF_NONE_MATCH = {
    "name": "If-None-Match", "in": "header", "required": False, "description": "The `ETag` of an earlier response.",
    "schema": {"type": "string", "examples": ['W/"1f2e3d"']},
}  # fmt: skip


def _path_parameters(endpoint: Endpoint, types: _Types) -> list[dict[str, Any]]:
    names = re.findall(r"{(\w+)}", endpoint.path)
    if not names:
        return []
    properties = types.shape(endpoint.asked)["properties"]
    return [
        {
            "name": name, "in": "path", "required": True,
            "schema": {key: part for key, part in properties[name].items() if key != "default"} | {"minLength": 1},
            "description": "The value must be percent-encoded, including any slashes.",
        }
        for name in names
    ]  # fmt: skip


def _query_parameters(endpoint: Endpoint, types: _Types) -> list[dict[str, Any]]:
    if endpoint.query is None:
        return []
    schema = types.shape(endpoint.query)
    required = schema.get("required", [])
    return [
        {"name": name, "in": "query", "required": name in required, "schema": part}
        for name, part in schema["properties"].items()
    ]


def _responses(endpoint: Endpoint, types: _Types) -> dict[str, Any]:
    if endpoint.streams:
        content = {event_stream.MEDIA_TYPE: {"schema": {"type": "string"}, "example": event_stream.HELD}}
        return {"200": {"description": event_stream.HELD_EVENTS, "content": content}} | _problems(
            endpoint.problems, types, with_body=True
        )
    told: dict[str, Any] = {"schema": types.references[endpoint.result]}
    if endpoint.told:
        told["example"] = endpoint.told
    found: dict[str, Any] = {str(endpoint.status): {"description": "Success", "content": {"application/json": told}}}
    return found | _problems(endpoint.problems, types, with_body=endpoint.body is not None)


def _problems(kinds: Iterable[type[HoldfastError]], types: _Types, *, with_body: bool = False) -> dict[str, Any]:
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
    return {str(code): {"description": "; ".join(words), "content": content} for code, words in sorted(codes.items())}


def _probe(path: str, told: str, types: _Types) -> dict[str, Any]:
    answers: dict[str, Any] = {"200": {"description": f"Yes: {told}"}}
    if path == "/readyz":
        problem = {MEDIA_TYPE: {"schema": types.references[ProblemDetails]}}
        answers["503"] = {"description": "The router is not ready", "content": problem}
    return {
        "operationId": path[1:], "summary": f"Check whether {told}", "description": "A probe for monitoring systems.",
        "tags": ["health"], "security": [], "responses": answers,
    }  # fmt: skip


def encoded(found: dict[str, Any]) -> bytes:
    return msgspec.json.format(msgspec.json.encode(found), indent=1)
