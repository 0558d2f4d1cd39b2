"""Reads the documentation's code blocks, and runs the commands of the README and the quickstart in a shell."""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import yaml

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"
README = ROOT / "README.md"
QUICKSTART = DOCS / "quickstart.md"
_DISPLAY_VARIABLES = ("BROWSER", "DISPLAY", "WAYLAND_DISPLAY")
"""Without these, the dashboard opens no browser."""
_MARKED_BLOCK = re.compile(r"^<!-- test: (\S+) -->\n```\w+\n(.*?)^```", re.DOTALL | re.MULTILINE)


def list_code_blocks(page: Path, language: str) -> list[str]:
    """Return the contents of a page's fenced blocks in one language."""
    return re.findall(rf"^```{language}\n(.*?)^```", page.read_text(), re.DOTALL | re.MULTILINE)


def read_manifests(page: Path) -> dict[str, dict[str, Any]]:
    """Return the objects in a page's YAML blocks, by `Kind/name`."""
    objects = (obj for block in list_code_blocks(page, "yaml") for obj in yaml.safe_load_all(block))
    return {f"{obj['kind']}/{obj['metadata']['name']}": obj for obj in objects}


def read_marked_blocks(page: Path) -> dict[str, str]:
    """Return the blocks of a page that follow a comment `<!-- test: NAME -->`, by name."""
    return dict(_MARKED_BLOCK.findall(page.read_text()))


class Terminal:
    """A shell command that runs in the background, with its output in a file."""

    def __init__(self, process: subprocess.Popen[bytes], log: Path) -> None:
        self.process = process
        self._log = log

    @property
    def output(self) -> str:
        return self._log.read_text(errors="replace")

    def wait(self, timeout: float = 600) -> str:
        """Wait until the command has succeeded, and return its output."""
        assert self.process.wait(timeout) == 0, self.output[-6000:]
        return self.output

    def wait_for_output(self, pattern: str, timeout: float = 120) -> re.Match[str]:
        deadline = time.monotonic() + timeout
        while (match := re.search(pattern, self.output)) is None:
            assert self.process.poll() is None and time.monotonic() < deadline, f"no {pattern!r} in:\n{self.output}"
            time.sleep(0.05)
        return match


class Reader:
    """A reader's directory with a page's files, in which the page's commands run as they are written.

    A marked block whose name has a suffix, such as `job.yaml`, is a file.

    Args:
        page: The page to follow.
        folder: An empty directory.
        env: The environment of the commands. Its PYTHONPATH must have this checkout.
    """

    def __init__(self, page: Path, folder: Path, env: Mapping[str, str]) -> None:
        self._folder = folder
        self._blocks = read_marked_blocks(page)
        self.directory = folder / "project"
        self.directory.mkdir()
        for name, text in self._blocks.items():
            if Path(name).suffix:
                (self.directory / name).write_text(text)
        program = folder / "bin" / "disttrain"  # An installed one may belong to another checkout.
        program.parent.mkdir()
        program.write_text(f'#!/bin/sh\nexec {shlex.quote(sys.executable)} -m disttrain.cli.main "$@"\n')
        program.chmod(0o755)
        self._env = {name: value for name, value in env.items() if name not in _DISPLAY_VARIABLES}
        self._env["PATH"] = f"{program.parent}{os.pathsep}{env['PATH']}"

    @contextmanager
    def start(self, name: str) -> Iterator[Terminal]:
        """Start a block of commands, and press Ctrl-C at the end if it still runs."""
        log = self._folder / f"{name}.log"
        with log.open("w") as output:
            process = subprocess.Popen(
                ["bash", "-ec", self._blocks[name]], cwd=self.directory, env=self._env, start_new_session=True,
                stdin=subprocess.DEVNULL, stdout=output, stderr=subprocess.STDOUT,
            )  # fmt: skip
        terminal = Terminal(process, log)
        try:
            yield terminal
        finally:
            for number in (signal.SIGINT, signal.SIGKILL):
                with suppress(ProcessLookupError, subprocess.TimeoutExpired):
                    os.killpg(process.pid, number)
                    process.wait(15)
            print(f"$ {self._blocks[name]}{terminal.output[-10_000:]}")  # pytest shows this if the test fails.

    def run(self, name: str) -> str:
        """Run a block of commands, which must succeed, and return its output."""
        with self.start(name) as terminal:
            return terminal.wait()


def read_dashboard(terminal: Terminal, source: str) -> tuple[dict[str, Any], list[float]]:
    """Return the page and the losses of the only job in a running dashboard. `source` is "cluster" or "local"."""
    origin, token = terminal.wait_for_output(r"(http://[^/]+)/\S*token=(\S+)\n").groups()
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def read(view: str, **query: str) -> Any:
        url = f"{origin}/api/{source}/{view}?{urlencode(query)}"
        with opener.open(
            urllib.request.Request(url, headers={"Authorization": f"Bearer {token}"}), timeout=120
        ) as page:
            return json.load(page)

    (job,) = read("jobs")["jobs"]
    (call,) = read("history", id=job["id"])["calls"]
    _, losses = call["series"]["loss"]
    return read("job", id=job["id"]), losses
