"""MkDocs hooks that make links to files outside docs/ work on the site.

Pages use relative links, which work in the repository. For the site, every linked file is added below `repository/`:
a Markdown file as a page, a directory as its README or as a list of its files, and source code as plain text. A link to
a missing file stays as it is, so that the strict build reports it.
"""

from __future__ import annotations

import codecs
import posixpath
import re
from collections.abc import Callable
from pathlib import Path
from urllib.parse import urlsplit

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files, InclusionLevel
from mkdocs.structure.pages import Page

DOCS = "docs/"
COPIES = "repository/"
_UNCHANGED_SUFFIXES = (".md", ".png", ".svg")
_CODE_OR_LINK = re.compile(r"^ *```.*?^ *```|`[^`\n]*`|\]\((?P<target>[^)\s]+)\)", re.DOTALL | re.MULTILINE)
_TABLE_ROW = re.compile(r"^\|.*", re.MULTILINE)


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add the files outside docs/ that the pages link to, directly or through other added pages."""
    root = Path(config.docs_dir).parent
    pending = [(DOCS + file.src_uri, file.content_string) for file in files.documentation_pages()]
    while pending:
        page, text = pending.pop()
        for match in _CODE_OR_LINK.finditer(text):
            path = match["target"] and resolve_link(root, page, match["target"])
            if not path or path.startswith(DOCS) or get_site_path(path) in files.src_uris:
                continue
            content = _read_content(root, path)
            files.append(
                File.generated(config, get_site_path(path), content=content, inclusion=InclusionLevel.NOT_IN_NAV)
            )
            if path.endswith(".md"):
                pending.append((path, content.decode()))
    return files


def on_page_markdown(markdown: str, page: Page, config: MkDocsConfig, files: Files) -> str:
    """Point a page's links at the site's files."""
    root = Path(config.docs_dir).parent
    site_path = page.file.src_uri
    source = site_path.removeprefix(COPIES) if site_path.startswith(COPIES) else DOCS + site_path

    def convert(target: str) -> str:
        if (path := resolve_link(root, source, target)) is None:
            return target
        _, separator, fragment = target.partition("#")
        return posixpath.relpath(get_site_path(path), posixpath.dirname(site_path) or ".") + separator + fragment

    return _unescape_bars(_replace_links(markdown, convert))


def resolve_link(root: Path, page: str, target: str) -> str | None:
    """Return the path below `root` that a page's link refers to, or None if it is not a link to an existing file.

    A directory is represented by its README.md, whether that exists or not.
    """
    url = urlsplit(target)
    path = posixpath.normpath(posixpath.join(posixpath.dirname(page), url.path))
    if url.scheme or not url.path or path.startswith(("../", "/")) or not (root / path).exists():
        return None
    return posixpath.normpath(f"{path}/README.md") if (root / path).is_dir() else path


def get_site_path(path: str) -> str:
    """Return where a file of the repository is among the site's source files."""
    if path.startswith(DOCS):
        return path.removeprefix(DOCS)
    return COPIES + path + ("" if path.endswith(_UNCHANGED_SUFFIXES) else ".txt")


def _read_content(root: Path, path: str) -> bytes:
    file = root / path
    if not file.exists():
        return _list_directory(root, file.parent).encode()
    # Without the byte order mark, a browser has to guess the encoding of a text file.
    return file.read_bytes() if path.endswith(_UNCHANGED_SUFFIXES) else codecs.BOM_UTF8 + file.read_bytes()


def _list_directory(root: Path, directory: Path) -> str:
    files = sorted(path.relative_to(directory) for path in directory.rglob("*") if path.is_file())
    visible = [file for file in files if not any(part.startswith((".", "__pycache__")) for part in file.parts)]
    return f"# {directory.relative_to(root)}\n\n" + "".join(f"- [`{file}`]({file})\n" for file in visible)


def _replace_links(markdown: str, convert: Callable[[str], str]) -> str:
    return _CODE_OR_LINK.sub(lambda match: f"]({convert(match['target'])})" if match["target"] else match[0], markdown)


def _unescape_bars(markdown: str) -> str:
    """Remove the backslash that GitHub needs before a vertical bar in a table's code span. MkDocs would show it."""
    return _TABLE_ROW.sub(lambda row: re.sub(r"`[^`]*`", lambda code: code[0].replace(r"\|", "|"), row[0]), markdown)
