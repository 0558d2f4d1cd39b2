"""A `disttrain run` line that was written for a cluster runs with `--local`."""

from __future__ import annotations

import subprocess
from pathlib import Path

from support.harness.local_run import CLI, WAIT_SECONDS, build_environment

SCRIPT = """
import os, pathlib, sys
saved = pathlib.Path(os.environ["DISTTRAIN_JOB_DIR"], "saved")
print("token", os.environ["TOKEN"], "data", os.listdir(sys.argv[1]), "resumed", saved.exists())
saved.touch()
"""


def test_cluster_options_and_resume(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    (data := tmp_path / "data").mkdir()
    options = f"--gpus 8 --memory 1Gi --image any:1 --secret tokens --volume data:{data} --storage-size 1Gi --detach"

    def run(*more: str) -> subprocess.CompletedProcess[str]:
        command = [*CLI, "run", "--local", *options.split(), "-n", "team", *more, "--", "python", "train.py", str(data)]
        environment = build_environment({"TOKEN": "mine"})
        return subprocess.run(
            command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=WAIT_SECONDS
        )

    first = run("--name", "first")
    assert first.returncode == 0 and "token mine data [] resumed False" in first.stdout, first.stderr
    for explained in ("--gpus", "spec.resources", "spec.image", "Secret tokens", "claim data", "--storage", "--detach"):
        assert explained in first.stderr
    assert "resumed True" in run("--resume", "first").stdout
