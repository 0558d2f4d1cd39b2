"""Checks that every relative link and anchor in the repository's Markdown files resolves."""

from __future__ import annotations

import os
import re
from collections import Counter
from pathlib import Path
from urllib.parse import unquote, urlsplit

ROOT = Path(__file__).parents[2]
CODE_BLOCK = re.compile(r"^ *```.*?^ *```", re.DOTALL | re.MULTILINE)
CODE_SPAN = re.compile(r"`[^`\n]*`")
LINK_TARGET = re.compile(r"\]\(([^)\s]+)[^)]*\)")
HEADING = re.compile(r"^#+ +(.*)", re.MULTILINE)


def list_pages() -> list[Path]:
    """Return the Markdown files outside hidden directories, which hold virtual environments and caches."""
    pages = []
    for directory, subdirectories, files in os.walk(ROOT):
        subdirectories[:] = [name for name in subdirectories if not name.startswith(".")]
        pages += [Path(directory, name) for name in files if name.endswith(".md")]
    return sorted(pages)


def list_anchors(page: Path) -> set[str]:
    """Return the anchors that GitHub generates for a page's headings."""
    headings = HEADING.findall(CODE_BLOCK.sub("", page.read_text()))
    slugs = Counter(re.sub(r"[^\w\- ]", "", LINK_TARGET.sub("", h).strip().lower()).replace(" ", "-") for h in headings)
    return {f"{slug}-{index}" if index else slug for slug, count in slugs.items() for index in range(count)}


def find_broken_links(page: Path) -> list[str]:
    """Return the relative links of a page whose file or anchor does not exist."""
    broken = []
    for link in LINK_TARGET.findall(CODE_SPAN.sub("", CODE_BLOCK.sub("", page.read_text()))):
        url = urlsplit(link)
        if url.scheme:
            continue
        target = page.parent / unquote(url.path) if url.path else page
        if not target.exists() or (
            url.fragment and target.suffix == ".md" and url.fragment not in list_anchors(target)
        ):
            broken.append(link)
    return broken


def test_relative_links_resolve() -> None:
    pages = list_pages()
    assert ROOT / "docs" / "README.md" in pages
    broken = [f"{page.relative_to(ROOT)}: {link}" for page in pages for link in find_broken_links(page)]
    assert not broken, "\n".join(broken)


def test_broken_links_are_detected(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.write_text(
        "# The `spec.x` field\n"
        "[valid](#the-specx-field) [external](https://example.com/x) `[code](x.md)`\n"
        "[file](missing.md) [anchor](page.md#comment)\n"
        "```\n# comment\n[code](x.md)\n```\n"
    )
    assert find_broken_links(page) == ["missing.md", "page.md#comment"]
