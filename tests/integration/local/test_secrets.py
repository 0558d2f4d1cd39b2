"""Secrets in a job's settings and variables reach no file, log, event or status that only disttrain writes."""

from __future__ import annotations

import json
import random
import shutil
import string
from pathlib import Path

import pytest

from disttrain_contract import labels
from disttrain_runtime.system.hashing import hash_description, list_hashes, open_hashes
from support.harness.local_run import SCRIPTS, LocalRun

pytestmark = pytest.mark.torch


def draw_secrets(seed: str) -> dict[str, str]:
    """Return made-up secrets. Only the token has a form that gives it away."""
    generator = random.Random(seed)
    weak = {
        name: generator.choice(["summer", "winter", "dragon"]) + str(generator.randrange(10**4, 10**5))
        for name in ("option", "literal", "url", "file")
    }
    return weak | {"token": "hf" + "_" + "".join(generator.choices(string.ascii_letters, k=34))}


@pytest.mark.parametrize("client", ["trainer", "lightning", "loop", "protect", "task"])
def test_no_secret_is_stored_or_reported(tmp_path: Path, client: str) -> None:
    secrets = draw_secrets(client)
    shutil.copy(SCRIPTS / "with_secrets.py", tmp_path)
    (tmp_path / "secret.txt").write_text(secrets["file"])
    inherited = {"HF_TOKEN": secrets["token"], "DATABASE_URL": f"postgres://me:{secrets['url']}@db.invalid/runs"}
    spec: dict[str, object] = {
        "image": "local",
        "args": ["--password", secrets["option"]],
        "env": [{"name": "DB_PASSWORD", "value": secrets["literal"]}],
        "workers": 1,
        "checkpoint": {"volume": {"size": "1Gi"}, "everySteps": 3},
        "recovery": {"snapshotEverySteps": 2} | ({"resumeLoops": True} if client == "loop" else {}),
    }
    spec |= (
        {"entrypoint": "with_secrets:build"} if client == "task" else {"command": ["python", "with_secrets.py", client]}
    )
    manifest = {"apiVersion": labels.API_VERSION, "kind": labels.KIND, "metadata": {"name": "job"}, "spec": spec}
    (tmp_path / "job.json").write_text(json.dumps(manifest))
    with LocalRun(tmp_path, snapshot_steps=None, env=inherited, cli=["-f", "job.json"]) as run:
        status = run.wait()["status"]
    assert (run.exit_code, status["incarnation"], status["recovery"]["last"]["restoredStep"]) == (0, 2, 4)
    assert "the server has rejected [redacted]" in json.dumps([status, run.events])

    outputs = {str(p.relative_to(run.job_dir)): p.read_bytes() for p in run.job_dir.rglob("*") if p.is_file()}
    assert any("/step-" in name for name in outputs) and any(name.startswith("logs/") for name in outputs)
    # What the script prints goes to the terminal, as under torchrun.
    own_lines = [line for line in run.log.splitlines() if not line.startswith("[rank") or "] disttrain:" in line]
    outputs |= {"the status": json.dumps(status).encode(), "the terminal": "\n".join(own_lines).encode()}
    outputs["the events"] = json.dumps(run.events).encode()
    found = [
        (kind, name)
        for kind, secret in secrets.items()
        for name, data in outputs.items()
        if secret.encode() in data or hash_description(secret).encode() in data
    ]
    assert not found
    guesses = frozenset(map(hash_description, secrets.values()))
    for record in run.job_dir.rglob("call.json"):
        assert not list_hashes(open_hashes(json.loads(record.read_text()), guesses)) & guesses
