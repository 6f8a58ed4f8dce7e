"""Sphinx configuration for ``make docs``.

The source folder is the root of the repository, because the manual links to pages outside ``docs/``. The navigation is
generated from ``docs/README.md``, so the pages need no directives and stay plain Markdown.
"""

from __future__ import annotations

import inspect
import os
import posixpath
import re
import shutil
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import get_overloads

from sphinx.application import Sphinx
from sphinx.pycode import ModuleAnalyzer

import holdfast
from holdfast_common.protocol import errors, frames, process_info

sys.path.insert(0, str(Path(__file__).parents[1]))

from docs.generate.pages import complete

project = html_title = "Holdfast"
root_doc = "README"
include_patterns = [
    "*.md",
    "docs/**",
    "infra/README.md",
    "loadtests/*.md",
    "tests/*/README.md",
    "clientsdk/languages/*/README.md",
]
exclude_patterns = [".*", "build", "load-reports"]
extensions = ["myst_parser", "sphinx.ext.autodoc", "sphinx.ext.napoleon"]

html_theme = "furo"
html_show_copyright = False
html_copy_source = False
highlight_language = "text"
myst_heading_anchors = 4
autodoc_default_options = {"members": True, "inherited-members": "BaseException, Enum, Struct, int, str, tuple"}
autodoc_member_order = "bysource"
autodoc_preserve_defaults = True
napoleon_use_ivar = True

os.environ["LOCUST_SKIP_MONKEY_PATCH"] = "1"  # autodoc imports holdfast.locust.HoldfastUser.

INDEX = Path(__file__).with_name("README.md")
FOR_CONTRIBUTORS = ("CONTRIBUTING", "docs/internals/", "loadtests/", "tests/")
"""Prefixes of the pages that are built so that links to them work, but that the sidebar and the search omit."""


def toctree(pages: Iterable[str], caption: str = "") -> str:
    """Return a directive that adds ``pages`` to the sidebar."""
    options = [":hidden:", *([f":caption: {caption}"] if caption else [])]
    return "\n".join(["", "```{toctree}", *options, "", *pages, "```", ""])


def listed_pages(section: str) -> list[str]:
    """Return the manual's pages to which a section of the index links without an anchor."""
    pages = (posixpath.normpath(f"docs/{link}") for link in re.findall(r"\]\(([^)#]+)\.(?:md|rst)\)", section))
    return [f"/{page}" for page in pages if not page.startswith(FOR_CONTRIBUTORS)]


def add_navigation(app: Sphinx, page: str, source: list[str]) -> None:
    """Add each section of the index to the sidebar. Sphinx then warns about a page of the manual that it lacks."""
    if page == root_doc:
        source[0] += toctree(["docs/README"])
        for section in INDEX.read_text().split("\n## ")[1:]:
            source[0] += toctree(listed_pages(section), section.partition("\n")[0])
    elif page.startswith(FOR_CONTRIBUTORS):
        source[0] = "---\norphan: true\nno-search: true\n---\n" + source[0]


def add_generated_tables(app: Sphinx, page: str, source: list[str]) -> None:
    """Insert the settings, the metrics and the help texts into their pages."""
    source[0] = complete(source[0])


def add_start_page(app: Sphinx, error: Exception | None) -> None:
    """Copy the first page to the name that web servers look for."""
    if error is None:
        shutil.copy(app.outdir / f"{root_doc}.html", app.outdir / "index.html")


def show_real_signature(app: Sphinx, function: object, is_bound: bool) -> None:
    """Make autodoc show a method's arguments and defaults instead of overloads that have only ``**options``."""
    if not inspect.isfunction(function):
        return
    if any("options" in inspect.signature(overload).parameters for overload in get_overloads(function)):
        analyzer = ModuleAnalyzer.for_module(function.__module__)
        analyzer.analyze()
        analyzer.overloads.pop(function.__qualname__, None)


def restore_modules() -> None:
    """Undo the renaming of modules for pickles, because autodoc reads attributes' docstrings from a class's module."""
    for module in (errors, frames, process_info):
        for value in vars(module).values():
            if isinstance(value, type) and value.__module__ == holdfast.__name__:
                value.__module__ = module.__name__


def setup(app: Sphinx) -> None:
    restore_modules()
    app.connect("autodoc-before-process-signature", show_real_signature)
    app.connect("source-read", add_navigation)
    app.connect("source-read", add_generated_tables)
    app.connect("build-finished", add_start_page)
