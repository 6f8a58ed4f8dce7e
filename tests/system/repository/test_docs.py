"""The links, files and modules that the docs mention exist, and so do the pages that the code mentions."""

from __future__ import annotations

import pkgutil
import re
from collections.abc import Iterator
from fnmatch import filter as matching
from itertools import chain
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
FOLDERS = ("clientsdk", "docs", "infra", "loadtests", "router", "shard", "tests")


def files(*endings: str) -> Iterator[Path]:
    for ending in endings:
        yield from chain(ROOT.glob(f"*{ending}"), *((ROOT / folder).rglob(f"*{ending}") for folder in FOLDERS))


PAGES = sorted(files(".md"))


def name(path: Path) -> str:
    return str(path.relative_to(ROOT))


def prose(page: Path) -> str:
    """Return the page's text without its code blocks."""
    return re.sub(r"^```.*?^```", "", page.read_text(), flags=re.MULTILINE | re.DOTALL)


def anchors(page: Path) -> set[str]:
    """Return the anchors that GitHub generates for the page's headings."""
    found: set[str] = set()
    for heading in re.findall(r"^#+ +(.+)$", prose(page), re.MULTILINE):
        words = re.sub(r"\[([^]]*)\]\([^)]*\)", r"\1", heading).strip().lower()
        anchor = re.sub(r"[^\w\- ]", "", words).replace(" ", "-")
        again = sum(other == anchor or re.fullmatch(rf"{re.escape(anchor)}-\d+", other) is not None for other in found)
        found.add(f"{anchor}-{again}" if again else anchor)
    return found


@pytest.mark.parametrize("page", PAGES, ids=name)
def test_links_have_targets(page: Path) -> None:
    for link in re.findall(r"\]\((?!\w+:)([^)\s]+)\)", page.read_text()):
        path, _, anchor = link.partition("#")
        target = (page.parent / path).resolve() if path else page
        assert target.exists(), link
        assert not anchor or anchor in anchors(target), link


def has_path(paths: list[str], end: str) -> bool:
    """Return whether one of the paths ends with the components ``end``, which may contain ``*``."""
    return bool(matching(paths, f"*/{end}")) if "*" in end else any(path.endswith(f"/{end}") for path in paths)


def test_files_and_modules_named_in_docs_exist() -> None:
    """A path may start at the root or at any folder, as ``http/server.py`` does."""
    there = [f"/{name(path)}" for path in chain(ROOT.iterdir(), *((ROOT / folder).rglob("*") for folder in FOLDERS))]
    there += (ROOT / ".gitignore").read_text().replace("/\n", "\n").split()  # build output, such as load-reports
    with_spans = ("otel.py", "otlp.py", "telemetry.py", "tracer.py", "records.py")
    source = "".join(file.read_text() for file in files(".py") if file.name in with_spans)
    roots = "|".join(FOLDERS)
    missing = []
    for page in PAGES:
        for code in re.findall(r"`([^`\n]+)`", prose(page)):
            paths = re.findall(rf"(?<![\w/.-])(?:{roots})/[\w/.*-]+|(?<![\w/.-])[\w/*-]+\.py\b|^[\w/-]+/$", code)
            missing += [f"{name(page)}: {path}" for path in paths if not has_path(there, path.strip("/"))]
            if "holdfast" not in code:
                continue
            if ROOT / "clientsdk" / "languages" in page.parents or has_path(there, code):
                continue  # In other languages, 'holdfast' is not the Python package; holdfast.go is a file.
            if f'"{code}"' in source:
                continue  # The name of a span attribute looks like a module.
            for module in re.findall(
                r"(?<!/vnd\.)\bholdfast(?:_agent|_cli|_common|_router|_shard)?(?:\.[a-z_]\w*)+", code
            ):
                try:
                    pkgutil.resolve_name(module)
                except (ImportError, AttributeError):
                    missing.append(f"{name(page)}: {module}")
    assert missing == []


def test_pages_named_in_code_exist() -> None:
    missing = []
    for file in (ROOT / "Makefile", *files(".py", ".toml", ".proto")):
        text = file.read_text()
        missing += [
            f"{name(file)}: {page}"
            for page in re.findall(r"\b(?:docs|loadtests)/[\w/-]+\.md", text)
            if not (ROOT / page).exists()
        ]
        missing += [
            f"{name(file)}: ADR {number}"
            for number in re.findall(r"\b(?:ADR |docs/internals/adr/)(\d+)\b", text)
            if not list((ROOT / "docs" / "internals" / "adr").glob(f"{int(number):04}-*.md"))
        ]
    assert missing == []
