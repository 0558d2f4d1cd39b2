"""The site's hooks and reference generators. `make check` builds the real site."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from mkdocs.commands.build import build
from mkdocs.config import load_config
from mkdocs.exceptions import Abort

from dev.docs.__main__ import find_outdated_pages, render_pages
from disttrain import sdk
from support.documentation import ROOT


def build_site(root: Path, files: dict[str, str]) -> Path:
    """Build a repository with these files strictly, with the project's hooks."""
    config = f"site_name: x\nstrict: true\nuse_directory_urls: false\nhooks: [{ROOT}/dev/docs/repository_links.py]"
    for name, text in {"mkdocs.yml": config, **files}.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    build(load_config(str(root / "mkdocs.yml")))
    return root / "site"


def follow_link(page: Path, label: str) -> Path:
    (target,) = re.findall(rf'<a href="([^"#]+)[^"]*">(?:<code>)?{label}<', page.read_text())
    return (page.parent / target).resolve(strict=True)


def test_links_to_repository_files_work_on_the_site(tmp_path: Path) -> None:
    files = {
        "docs/README.md": "# Home",
        "docs/guides/a.md": "[code](../../src/a.py) [folder](../../src) [notes](../../NOTES.md#top) `[x](../../src)`",
        "NOTES.md": "# Top\n[back](docs/guides/a.md)",
        "src/a.py": "print('…')",
        "src/deep/b.py": "b = 1",
    }
    page = build_site(tmp_path, files) / "guides" / "a.html"
    assert follow_link(page, "code").read_text("utf-8-sig") == "print('…')"
    assert follow_link(follow_link(page, "folder"), "deep/b.py").read_text("utf-8-sig") == "b = 1"
    assert follow_link(follow_link(page, "notes"), "back") == page
    assert "<code>[x](../../src)</code>" in page.read_text()


def test_link_to_missing_source_fails_the_build(tmp_path: Path) -> None:
    with pytest.raises(Abort, match="strict mode"):
        build_site(tmp_path, {"docs/README.md": "[code](../src/missing.py)"})


@pytest.fixture(scope="module")
def pages() -> dict[str, str]:
    return render_pages()


def test_references_show_the_source(pages: dict[str, str]) -> None:
    assert re.search(r"^\| `workers` \| integer \|.*Default: `1`.*suspended or has spec.elastic", pages["crd.md"], re.M)
    assert "| `--workers N` |" in pages["cli.md"].partition("## disttrain run\n")[2]
    assert "| `metrics.podMonitor.enabled` | `false` |" in pages["chart.md"]
    assert "## log_metrics\n" in pages["runtime.md"]
    assert "| `batch_size` | `int` |" in pages["runtime.md"]
    assert [name for name in sdk.__all__ if not re.search(rf"^(## {name}$|\| `{name}` )", pages["sdk.md"], re.M)] == []
    assert [
        name for name in dir(sdk.Client) if name[0] != "_" and not re.search(rf"(Client\.|`){name}\b", pages["sdk.md"])
    ] == []


def test_outdated_references_are_found(tmp_path: Path) -> None:
    (tmp_path / "same.md").write_text("new")
    (tmp_path / "edited.md").write_text("old")
    (tmp_path / "hand-written.md").write_text("other")
    pages = dict.fromkeys(["same.md", "edited.md", "missing.md"], "new")
    assert find_outdated_pages(pages, tmp_path) == ["edited.md", "missing.md"]
