"""Runs the CLI against a real cluster, from a directory with a user's files."""

from __future__ import annotations

import re
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from support.harness.cluster import Cluster
from support.harness.local_run import CLI, build_environment


class Project:
    """A directory in which the CLI runs, with the test's namespace."""

    def __init__(self, cluster: Cluster, folder: Path) -> None:
        self.cluster, self.directory, self._log = cluster, folder / "project", folder / "log"
        self.directory.mkdir()
        settings = {"KUBECONFIG": str(cluster.kubeconfig), "XDG_CACHE_HOME": str(folder / "cache")}
        self._environment = build_environment(settings)
        self._environment.pop("DISTTRAIN_DEFAULT_IMAGE", None)

    @property
    def output(self) -> str:
        """What the latest command has printed so far."""
        return self._log.read_text()

    @contextmanager
    def start(self, verb: str, *arguments: str) -> Iterator[subprocess.Popen[bytes]]:
        with self._log.open("w") as log:
            process = subprocess.Popen(
                [*CLI, verb, "-n", self.cluster.namespace, *arguments], cwd=self.directory, env=self._environment,
                stdin=subprocess.DEVNULL, stdout=log, stderr=log,
                # A test run that was started in the background ignores SIGINT, and its children would too.
                preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
            )  # fmt: skip
        try:
            yield process
        finally:
            process.kill()
            process.wait()

    def run(self, *arguments: str, code: int = 0) -> str:
        with self.start(*arguments) as process:
            assert process.wait(400) == code, self.output
        return self.output

    def wait_for(self, process: subprocess.Popen[bytes], pattern: str) -> re.Match[str]:
        def check() -> re.Match[str] | None:
            has_ended, match = process.poll() is not None, re.search(pattern, self.output)
            assert match or not has_ended, self.output
            return match

        return self.cluster.until(f"the command prints {pattern}", check, 300, every=0.02)
