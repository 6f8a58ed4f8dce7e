"""Renders the OpenAPI document as a self-contained HTML page that starts with a short tutorial."""

from __future__ import annotations

import html
import json
import re
from typing import Any, Final

from .head import Request

_STYLE = """
:root{color-scheme:light dark;--line:#d0d7de;--code:#f4f6f8;--link:#0a58ca}
body{font:16px/1.5 system-ui,sans-serif;max-width:56rem;margin:2rem auto;padding:0 1rem;color:#1b1f24;background:#fff;
overflow-wrap:anywhere}
h1,h2,h3{line-height:1.2}h2{margin-top:3rem;border-bottom:1px solid var(--line)}h3{margin:2.5rem 0 0}
code,pre{font:14px/1.45 ui-monospace,monospace;background:var(--code);border-radius:4px}code{padding:.1em .3em}
pre{padding:.8rem;white-space:pre-wrap}a{color:var(--link)}
details{border:1px solid var(--line);border-radius:6px;margin:.6rem 0;padding:.5rem .8rem}
summary{cursor:pointer}summary b{display:inline-block;min-width:4.5rem}
:focus-visible{outline:3px solid var(--link);outline-offset:2px}
ol{padding-left:1.5rem}li{margin-top:1rem}dt{margin-top:.6rem}dd{margin:0 0 0 1.2rem}
@media(prefers-color-scheme:dark){:root{--line:#30363d;--code:#161b22;--link:#79b8ff}
body{color:#e6edf3;background:#0d1117}}
"""

_ADDRESS: Final = "http://router.example:8421"
"""A placeholder that is replaced with the router's real address."""
_HOST: Final = re.compile(r"[\w.-]+(:\d+)?|\[[\da-fA-F:.]+\](:\d+)?", re.ASCII)
"""The pattern of a Host header that is safe to include in a shell command."""


_TUTORIAL: Final = r"""
<li>Set the address of this router. Put your API key, <code>hf_…</code>, in <code>HOLDFAST_API_KEY</code>;
<code>holdfast up</code> prints one. If a private CA signed the router's certificate, put the path of the CA file in
<code>CURL_CA_BUNDLE</code>.
<pre>export HOLDFAST_HTTP_URL='http://router.example:8421'</pre>
<li>Acquire a lock for 30 seconds. The response contains the fencing <code>token</code> and a <code>lock_id</code>
that identifies your grant in later requests.
<pre>grant=$(curl -sS "$HOLDFAST_HTTP_URL/v1/acquire" \
  -H "Authorization: Bearer $HOLDFAST_API_KEY" \
  -H "Content-Type: application/json" \
  -d '{"name": "walk", "ttl_ms": 30000}')
echo "$grant"
lock_id=$(echo "$grant" | sed 's/.*"lock_id":"\([^"]*\)".*/\1/')</pre>
<li>To keep the lock, renew it whenever <code>renew_after_ms</code> has passed.
<pre>curl -sS "$HOLDFAST_HTTP_URL/v1/renew" \
  -H "Authorization: Bearer $HOLDFAST_API_KEY" \
  -H "Content-Type: application/json" \
  -d "{\"lock_id\": \"$lock_id\"}"</pre>
<li>Release the lock. The next waiter then acquires it.
<pre>curl -sS "$HOLDFAST_HTTP_URL/v1/release" \
  -H "Authorization: Bearer $HOLDFAST_API_KEY" \
  -H "Content-Type: application/json" \
  -d "{\"lock_id\": \"$lock_id\"}"</pre>
<li>Alternatively, hold the lock through a connection. The router renews the lock until you disconnect.
<pre>curl -sSN "$HOLDFAST_HTTP_URL/v1/hold" \
  -H "Authorization: Bearer $HOLDFAST_API_KEY" \
  -H "Content-Type: application/json" \
  -d '{"name": "walk"}' &amp;</pre>
<li>Disconnect to release the lock.
<pre>kill $!</pre>
"""


def page(document: dict[str, Any]) -> str:
    info = document["info"]
    by_tag: dict[str, list[str]] = {}
    for path, methods in document["paths"].items():
        for method, operation in methods.items():
            by_tag.setdefault(operation["tags"][0], []).append(_render_operation(method.upper(), path, operation))
    sections = "".join(f"<h2>{_escape(tag.title())}</h2>{''.join(parts)}" for tag, parts in by_tag.items())
    schemas = "".join(_render_schema(name, schema) for name, schema in document["components"]["schemas"].items())
    return (
        f'<!doctype html><html lang="en"><meta charset="utf-8"><title>{_escape(info["title"])} API</title>'
        f'<meta name="viewport" content="width=device-width"><style>{_STYLE}</style>'
        f"<h1>{_escape(info['title'])} API, version "
        f"{_escape(info['version'])}</h1><p>{_render_prose(info['description'])}</p>"
        "<p>Every request under <code>/v1</code> needs the header <code>Authorization: Bearer hf_…</code>. "
        "The OpenAPI document is at "
        f'<a href="/openapi.json">/openapi.json</a>.</p><h2>Try it</h2><ol>{_TUTORIAL}</ol>'
        f"{sections}<h2>Types</h2>{schemas}</html>"
    )


def with_router_address(page_html: str, request: Request) -> str:
    """Return the page with its example commands pointed at the host that the client used."""
    host = request.header(b"host")
    if not _HOST.fullmatch(host):
        return page_html
    return page_html.replace(_ADDRESS, f"{request.scheme}://{host}")


def _render_operation(method: str, path: str, operation: dict[str, Any]) -> str:
    parts = [f"<summary><b>{method}</b> <code>{_escape(path)}</code> {_escape(operation['summary'])}</summary>"]
    if "description" in operation:
        parts.append(f"<p>{_render_prose(operation['description'])}</p>")
    if operation.get("parameters"):
        rows = "".join(
            _render_field(
                param["name"],
                f"in {param['in']}, "
                f"{_render_type(param['schema'])}{_render_requirement(param['schema'], is_required=param['required'])}",
                param.get("description") or param["schema"].get("description", ""),
            )
            for param in operation["parameters"]
        )
        parts.append(f"<dl>{rows}</dl>")
    if "requestBody" in operation:
        media = operation["requestBody"]["content"]["application/json"]
        parts.append(f"<p>Body: {_render_type(media['schema'])}</p>{_render_example(media)}")
    for status, response in operation["responses"].items():
        content = response.get("content", {}).values()
        types = " or ".join(_render_type(media["schema"]) for media in content)
        parts.append(f"<p><b>{status}</b> {_render_prose(response['description'])} {types}</p>")
        parts += map(_render_example, content)
    return f"<details>{''.join(parts)}</details>"


def _render_schema(name: str, schema: dict[str, Any]) -> str:
    """Render a schema. The section is not collapsible, so that links to it work in every browser."""
    required = schema.get("required", [])
    is_request = schema.get("additionalProperties") is False  # Only request schemas have optional fields.
    rows = "".join(
        _render_field(
            field,
            _render_type(_without_null(part)) + _render_requirement(part, is_required=field in required)
            if is_request
            else _render_type(part),
            part.get("description", ""),
        )
        for field, part in schema.get("properties", {}).items()
    )
    description = _render_prose(schema.get("description", ""))
    return f'<h3 id="{_escape(name)}">{_escape(name)}</h3><p>{description}</p><dl>{rows}</dl>'


def _render_field(name: str, type_html: str, description: str) -> str:
    return f"<dt><code>{_escape(name)}</code> {type_html}<dd>{_render_prose(description)}"


def _render_requirement(schema: dict[str, Any], *, is_required: bool) -> str:
    if is_required:
        return ", required"
    return f", default <code>{_escape(json.dumps(schema['default']))}</code>" if "default" in schema else ""


def _without_null(schema: dict[str, Any]) -> dict[str, Any]:
    """Return the schema without its null alternative. Every optional request field accepts null, so the page omits
    it."""
    if "anyOf" not in schema:
        return schema
    return schema | {"anyOf": [part for part in schema["anyOf"] if part != {"type": "null"}]}


def _render_type(schema: dict[str, Any]) -> str:
    if "$ref" in schema:
        name = _escape(schema["$ref"].rpartition("/")[2])
        return f'<a href="#{name}">{name}</a>'
    if "anyOf" in schema:
        return " or ".join(_render_type(part) for part in schema["anyOf"])
    if "enum" in schema:
        return " or ".join(f"<code>{_escape(json.dumps(value))}</code>" for value in schema["enum"])
    type_html = _escape(schema.get("type", "any"))
    if "items" in schema:
        return f"list of {_render_type(schema['items'])}"
    limits = [f"{word} {schema[key]}" for key, word in _LIMITS.items() if key in schema]
    return f"{type_html}{', ' + ', '.join(limits) if limits else ''}"


_LIMITS = {"minimum": "from", "maximum": "to", "maxLength": "at most"}


def _render_example(media: dict[str, Any]) -> str:
    if "example" not in media:
        return ""
    example = media["example"]
    return f"<pre>{_escape(example if isinstance(example, str) else json.dumps(example, ensure_ascii=False))}</pre>"


def _escape(text: object) -> str:
    return html.escape(str(text))


def _render_prose(text: str) -> str:
    parts = _escape(text).split("`")
    return "".join(f"<code>{part}</code>" if index % 2 else part for index, part in enumerate(parts))
