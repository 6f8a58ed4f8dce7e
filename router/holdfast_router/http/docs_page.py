"""Renders the OpenAPI document as a self-contained HTML page that starts with a short tutorial."""

from __future__ import annotations

import html
import json
import re
from typing import Any, Final

from .request import Request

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


_WALK: Final = r"""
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
            by_tag.setdefault(operation["tags"][0], []).append(_operation(method.upper(), path, operation))
    sections = "".join(f"<h2>{_text(tag.title())}</h2>{''.join(parts)}" for tag, parts in by_tag.items())
    schemas = "".join(_schema(name, schema) for name, schema in document["components"]["schemas"].items())
    return (
        f'<!doctype html><html lang="en"><meta charset="utf-8"><title>{_text(info["title"])} API</title>'
        f'<meta name="viewport" content="width=device-width"><style>{_STYLE}</style>'
        f"<h1>{_text(info['title'])} API, version {_text(info['version'])}</h1><p>{_prose(info['description'])}</p>"
        "<p>Every request under <code>/v1</code> needs the header <code>Authorization: Bearer hf_…</code>. "
        "The OpenAPI document is at "
        f'<a href="/openapi.json">/openapi.json</a>.</p><h2>Try it</h2><ol>{_WALK}</ol>'
        f"{sections}<h2>Types</h2>{schemas}</html>"
    )


def addressed(found: str, request: Request) -> str:
    """Return the page with its example commands pointed at the host that the client used."""
    host = request.field(b"host")
    if not _HOST.fullmatch(host):
        return found
    return found.replace(_ADDRESS, f"{request.scheme}://{host}")


def _operation(method: str, path: str, operation: dict[str, Any]) -> str:
    parts = [f"<summary><b>{method}</b> <code>{_text(path)}</code> {_text(operation['summary'])}</summary>"]
    if "description" in operation:
        parts.append(f"<p>{_prose(operation['description'])}</p>")
    if operation.get("parameters"):
        rows = "".join(
            _field(
                one["name"],
                f"in {one['in']}, {_kind(one['schema'])}{_need(one['schema'], is_required=one['required'])}",
                one.get("description") or one["schema"].get("description", ""),
            )
            for one in operation["parameters"]
        )
        parts.append(f"<dl>{rows}</dl>")
    if "requestBody" in operation:
        media = operation["requestBody"]["content"]["application/json"]
        parts.append(f"<p>Body: {_kind(media['schema'])}</p>{_example(media)}")
    for status, answer in operation["responses"].items():
        parts.append(f"<p><b>{status}</b> {_prose(answer['description'])}")
        content = answer.get("content", {})
        parts += [f" {_kind(media['schema'])}</p>{_example(media)}" for media in content.values()]
    return f"<details>{''.join(parts)}</details>"


def _schema(name: str, schema: dict[str, Any]) -> str:
    """Render a schema. The section is not collapsible, so that links to it work in every browser."""
    required = schema.get("required", [])
    is_asked = schema.get("additionalProperties") is False  # Only request schemas have optional fields.
    rows = "".join(
        _field(
            field,
            _kind(_unless_null(part)) + _need(part, is_required=field in required) if is_asked else _kind(part),
            part.get("description", ""),
        )
        for field, part in schema.get("properties", {}).items()
    )
    words = _prose(schema.get("description", ""))
    return f'<h3 id="{_text(name)}">{_text(name)}</h3><p>{words}</p><dl>{rows}</dl>'


def _field(name: str, kind: str, words: str) -> str:
    return f"<dt><code>{_text(name)}</code> {kind}<dd>{_prose(words)}"


def _need(schema: dict[str, Any], *, is_required: bool) -> str:
    if is_required:
        return ", required"
    return f", default <code>{_text(json.dumps(schema['default']))}</code>" if "default" in schema else ""


def _unless_null(schema: dict[str, Any]) -> dict[str, Any]:
    """Return the schema without its null alternative. Every optional request field accepts null, so the page omits
    it."""
    if "anyOf" not in schema:
        return schema
    return schema | {"anyOf": [part for part in schema["anyOf"] if part != {"type": "null"}]}


def _kind(schema: dict[str, Any]) -> str:
    if "$ref" in schema:
        name = _text(schema["$ref"].rpartition("/")[2])
        return f'<a href="#{name}">{name}</a>'
    if "anyOf" in schema:
        return " or ".join(_kind(part) for part in schema["anyOf"])
    if "enum" in schema:
        return " or ".join(f"<code>{_text(json.dumps(value))}</code>" for value in schema["enum"])
    kind = _text(schema.get("type", "any"))
    if "items" in schema:
        return f"list of {_kind(schema['items'])}"
    limits = [f"{word} {schema[key]}" for key, word in _LIMITS.items() if key in schema]
    return f"{kind}{', ' + ', '.join(limits) if limits else ''}"


_LIMITS = {"minimum": "from", "maximum": "to", "maxLength": "at most"}


def _example(media: dict[str, Any]) -> str:
    if "example" not in media:
        return ""
    example = media["example"]
    return f"<pre>{_text(example if isinstance(example, str) else json.dumps(example, ensure_ascii=False))}</pre>"


def _text(text: object) -> str:
    return html.escape(str(text))


def _prose(text: str) -> str:
    parts = _text(text).split("`")
    return "".join(f"<code>{part}</code>" if at % 2 else part for at, part in enumerate(parts))
