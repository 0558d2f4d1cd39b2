"""A real S3 server (SeaweedFS) that checks credentials, and that a test can stop and start again."""

from __future__ import annotations

import fcntl
import json
import subprocess
import time
from pathlib import Path

import pytest

from dev.cluster import prebuilt
from dev.cluster.paths import current_paths
from dev.cluster.versions import STORAGE_BUNDLE
from dev.ports import allocate_ports

BUCKET = "ckpt"
SECRET = "test-secret"
"""The secret of the access keys `writer` and `reader`."""
_PORT_OPTIONS = [f"-{part}.port{kind}" for part in ("s3", "master", "volume", "filer") for kind in ("", ".grpc")]


def install_programs() -> dict[str, Path]:
    """Return the paths of `weed` and `rclone`, which are downloaded on first use."""
    if not prebuilt.is_supported():
        pytest.skip("SeaweedFS is pinned only for Linux on x86-64")
    with STORAGE_BUNDLE.lock.open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # Parallel tests share one installation.
        return prebuilt.install(current_paths(), STORAGE_BUNDLE)


class S3Server:
    """Serves the bucket `BUCKET` from `folder`. Use it as a context manager.

    Attributes:
        env: The variables with which a client reaches the server.
    """

    def __init__(self, folder: Path, host: str = "127.0.0.1") -> None:
        self._programs = install_programs()
        self._folder = folder
        self._host = host
        self._ports = allocate_ports(len(_PORT_OPTIONS))
        self.env = {
            "AWS_ENDPOINT_URL": f"http://{host}:{self._ports[0]}",
            "AWS_ACCESS_KEY_ID": "writer",
            "AWS_SECRET_ACCESS_KEY": SECRET,
        }

    def __enter__(self) -> S3Server:
        identities = [
            {"name": name, "credentials": [{"accessKey": name, "secretKey": SECRET}], "actions": actions}
            for name, actions in (
                ("writer", ["Read", "List", "Write"]),
                ("reader", ["Read", "List"]),
                ("admin", ["Admin"]),
            )
        ]
        (self._folder / "s3.json").write_text(json.dumps({"identities": identities}))
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def start(self) -> None:
        """Start the server with the data that it had before, and wait until it accepts a file."""
        command = [
            self._programs["weed"], "server", "-dir=.", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-s3",
            "-s3.config=s3.json", f"-s3.ip.bind={self._host}", "-s3.port.iceberg=0", "-master.peers=none",
            "-master.telemetry=false", "-volume.minFreeSpace=0", "-volume.max=20",
            *(f"{option}={port}" for option, port in zip(_PORT_OPTIONS, self._ports, strict=True)),
        ]  # fmt: skip
        log = self._folder / "server.log"
        with log.open("w") as output:
            self._process = subprocess.Popen(command, cwd=self._folder, stdout=output, stderr=output)
        probe = self.build_rclone_command(
            "copyto", "--ignore-times", str(self._folder / "s3.json"), f":s3:{BUCKET}/probe"
        )
        deadline = time.monotonic() + 90
        while (result := subprocess.run(probe, env={}, capture_output=True, text=True, check=False)).returncode:
            if self._process.poll() is not None or time.monotonic() > deadline:
                self.stop()
                pytest.fail(f"SeaweedFS did not start: {result.stderr}\n{log.read_text()[-3000:]}")
            time.sleep(0.5)

    def stop(self) -> None:
        """Kill the server, so that connections are refused."""
        self._process.kill()
        self._process.wait()

    def build_secret(self, name: str) -> dict[str, object]:
        """Return the manifest of a Secret with the variables of `env`."""
        return {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "stringData": self.env}

    def build_rclone_command(self, *arguments: str) -> list[str]:
        """Return an rclone command in which `:s3:` is this server."""
        return [
            str(self._programs["rclone"]), "--config=", "--s3-provider=SeaweedFS", "--s3-access-key-id=admin",
            f"--s3-secret-access-key={SECRET}", f"--s3-endpoint={self.env['AWS_ENDPOINT_URL']}", "--retries=1",
            "--low-level-retries=1", *arguments,
        ]  # fmt: skip
