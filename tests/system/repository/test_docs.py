"""What pages say of links, files and modules, and code says of pages, exists."""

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
    """Its text without blocks of code."""
    return re.sub(r"^```.*?^```", "", page.read_text(), flags=re.MULTILINE | re.DOTALL)


def anchors(page: Path) -> set[str]:
    """Of its headings, as GitHub makes them."""
    found: set[str] = set()
    for heading in re.findall(r"^#+ +(.+)$", prose(page), re.MULTILINE):
        words = re.sub(r"\[([^]]*)\]\([^)]*\)", r"\1", heading).strip().lower()
        anchor = re.sub(r"[^\w\- ]", "", words).replace(" ", "-")
        again = sum(other == anchor or re.fullmatch(rf"{re.escape(anchor)}-\d+", other) is not None for other in found)
        found.add(f"{anchor}-{again}" if again else anchor)
    return found


@pytest.mark.parametrize("page", PAGES, ids=name)
def test_the_links_of_a_page_lead_somewhere(page: Path) -> None:
    for link in re.findall(r"\]\((?!\w+:)([^)\s]+)\)", page.read_text()):
        path, _, anchor = link.partition("#")
        target = (page.parent / path).resolve() if path else page
        assert target.exists(), link
        assert not anchor or anchor in anchors(target), link


def span_attributes() -> set[str]:
    """Their names look like modules. Only the code that makes spans counts, and only where it sets one."""
    makers = (
        "clientsdk/holdfast/otel.py",
        "clientsdk/holdfast/agent/telemetry.py",
        "router/holdfast_router/traces/tracer.py",
    )
    source = "".join((ROOT / file).read_text() for file in makers)
    patterns = (r'set_attribute\("([\w.]+)"', r'attributes\["([\w.]+)"] =', r'"(holdfast\.[\w.]+)": ')
    return {found for pattern in patterns for found in re.findall(pattern, source)}


def test_the_files_and_modules_that_pages_name_exist() -> None:
    """Files as paths from the root, or from any folder: ``http/server.py``."""
    there = [f"/{name(path)}" for path in chain(ROOT.iterdir(), *((ROOT / folder).rglob("*") for folder in FOLDERS))]
    there += (ROOT / ".gitignore").read_text().replace("/\n", "\n").split()  # what is made, such as load-reports
    attributes = span_attributes()
    roots = "|".join(FOLDERS)
    missing = []
    for page in PAGES:
        for code in re.findall(r"`([^`\n]+)`", prose(page)):
            paths = re.findall(rf"(?<![\w/.-])(?:{roots})/[\w/.*-]+|(?<![\w/.-])[\w/*-]+\.py\b|^[\w/-]+/$", code)
            missing += [f"{name(page)}: {path}" for path in paths if not matching(there, f"*/{path.strip('/')}")]
            if ROOT / "clientsdk" / "languages" in page.parents or matching(there, f"*/{code}"):
                continue  # Other languages have a 'holdfast' of their own, in files such as holdfast.go.
            if code in attributes:
                continue
            for module in re.findall(r"\bholdfast(?:_router|_shard)?(?:\.[a-z_]\w*)+", code):
                try:
                    pkgutil.resolve_name(module)
                except (ImportError, AttributeError):
                    missing.append(f"{name(page)}: {module}")
    assert missing == []


def test_the_pages_that_code_names_exist() -> None:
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
