"""A token that a script renews during training returns after a restart, but is in none of the job's files."""

from __future__ import annotations

import json
import re
import shutil
from pathlib import Path

import pytest

from disttrain_runtime.system.hashing import hash_description, list_hashes, open_hashes
from support.harness.script_job import ScriptJob, save_every

pytestmark = pytest.mark.torch

SCRIPT = """
import os, torch

class Client:
    def __init__(self):
        self.api_key = "made-up-at-first"
        self.session = {"headers": {"Authorization": "Bearer made-up-at-first"}, "renewals": 0}

    def renew(self, step):
        self.api_key = f"made-up-in-{step}"
        self.session = {"headers": {"Authorization": f"Bearer made-up-in-{step}"}, "renewals": step // 2 + 1}

os.environ["DISTTRAIN_JOB_SECRET"] = os.environ["SECRET"]
client = Client()
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for step in range(6):
    if step == 2:
        client.renew(step)
    assert step != 5 or not os.path.exists("fail")
    optimizer.zero_grad()
    model(torch.ones(2)).square().mean().backward()
    optimizer.step()
print("client:", client.api_key, client.session["headers"]["Authorization"], client.session["renewals"])
"""


def create_job(folder: Path, secret: str) -> ScriptJob:
    folder.mkdir(exist_ok=True)
    (folder / "train.py").write_text(SCRIPT)
    command = ["python", "train.py"]
    return ScriptJob(folder, command, ranks=1, env={"SECRET": secret}, resume_loops=True, checkpoint=save_every(4))


def test_renewed_token_is_restored_only_in_its_own_job(tmp_path: Path) -> None:
    job = create_job(tmp_path / "own", "its own")
    (job.folder / "fail").touch()
    assert not job.start()
    (job.folder / "fail").unlink()
    assert not [path for path in job.job_dir.rglob("*") if path.is_file() and b"made-up" in path.read_bytes()]
    shutil.copytree(job.job_dir, tmp_path / "later/job")
    job.memory.clear()
    later = create_job(tmp_path / "later", "another")
    for each, token in ((job, "made-up-in-2"), (later, "made-up-at-first")):
        assert each.run().restores == ["volume 4"] and not each.not_restored
        assert re.findall(r"client: (.*)", each.log) == [f"{token} Bearer {token} 2"]
        assert ("has the form or the name of a credential" in each.log) == (each is later)


def test_no_guess_of_a_password_can_be_tested(tmp_path: Path) -> None:
    set_up = "password = 'summer2024'\nlogin = ('me', password)\ncode = os.environ['DB_PASSWORD']\nmode = 'fast'\n"
    job = create_job(tmp_path, "its own")
    set_up = "os.environ['DB_PASSWORD'] = 'winter2025'\n" + set_up
    script = SCRIPT.replace("for step", set_up + "for step").replace(
        "    if step ==", "    login, code, mode\n    if step =="
    )
    (tmp_path / "train.py").write_text(script)
    job.run()
    stored = json.loads((job.job_dir / "checkpoints/call-0001/call.json").read_text())
    guesses = {hash_description(word): word for word in ("summer2024", "winter2025", "fast")}
    assert not list_hashes(stored) & guesses.keys()
    found = list_hashes(open_hashes(stored, frozenset(guesses)))
    assert [guesses[digest] for digest in found & guesses.keys()] == ["fast"]
