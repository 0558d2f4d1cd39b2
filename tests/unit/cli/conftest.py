"""Fixtures that run the CLI in the test process against a fake API server."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from support.cli import Cli, run_cli
from support.fakes.api import FakeApi


@pytest.fixture
def api() -> Iterator[FakeApi]:
    server = FakeApi()
    yield server
    server.stop()


@pytest.fixture
def cli(api: FakeApi, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> Cli:
    """Return a function that runs a command, as in `cli("list", "-A")`."""
    monkeypatch.setenv("KUBECONFIG", str(api.kubeconfig(tmp_path / "kubeconfig")))
    monkeypatch.setenv("NO_COLOR", "1")
    monkeypatch.setattr("sys.argv", ["disttrain"])
    return lambda *args: run_cli(args, capfd)


@pytest.fixture
def file(tmp_path: Path) -> Callable[[dict[str, Any]], str]:
    """Return a function that writes a manifest to a file and returns its path."""

    def write(raw: dict[str, Any]) -> str:
        path = tmp_path / "job.yaml"
        path.write_text(yaml.safe_dump(raw))
        return str(path)

    return write
