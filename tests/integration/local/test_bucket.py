"""Jobs whose pods share only a bucket, with a real S3 server."""

from __future__ import annotations

import re
import signal
import uuid
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from disttrain_runtime.checkpoint.remote.store import Store, connect
from disttrain_runtime.optional.bucket.view import list_job_files
from support.harness.local_run import SCRIPTS, LocalRun, reference_digests, with_fault
from support.harness.s3_server import BUCKET, S3Server

pytestmark = pytest.mark.torch

NO_BUDGET = {"budget": {"failures": 0}}
APPENDING_LOOP = """
import os, time, torch

torch.distributed.init_process_group("gloo")
rank = torch.distributed.get_rank()
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters())
for step in range(600):
    optimizer.zero_grad()
    model(torch.ones(4)).sum().backward()
    with open(f"{os.environ['DISTTRAIN_JOB_DIR']}/steps-{rank}", "a") as file:
        print(step, file=file)
    time.sleep(0.2 * os.path.exists("slow"))
    optimizer.step()
"""
WIDE_LAYERS = ('"intermediate_size": 64', '"intermediate_size": 8192')
"""Makes the shards of `sharded_trainer.py` so large that each pod uploads its own."""


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3Server]:
    with S3Server(tmp_path_factory.mktemp("s3")) as running:
        yield running


class Bucket:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.url = f"s3://{BUCKET}/{uuid.uuid4().hex}"

    def start(self, command: Sequence[str] = (), checkpoint: dict[str, Any] | None = None, **spec: Any) -> LocalRun:
        checkpoint = {"volume": None, "remote": self.url, **(checkpoint or {})}
        return LocalRun(self.folder, command, checkpoint=checkpoint, **{"workers": 2, **spec})

    def start_script(self, text: str, **spec: Any) -> LocalRun:
        (self.folder / "train.py").write_text(text)
        return self.start(["python", str(self.folder / "train.py")], **spec)

    def open(self) -> Store:
        return connect("/".join([self.url, *connect(self.url).list_directories(""), "job"]))

    def find(self, pattern: str) -> list[str]:
        return sorted(name for name in list_job_files(self.open()) if re.fullmatch(pattern, name))

    def read(self, name: str) -> bytes:
        return b"".join(self.open().read(list_job_files(self.open())[name].key))


@pytest.fixture
def bucket(tmp_path: Path, server: S3Server, monkeypatch: pytest.MonkeyPatch) -> Bucket:
    for name, value in server.env.items():
        monkeypatch.setenv(name, value)
    return Bucket(tmp_path)


def assert_no_state_is_lost(run: LocalRun) -> None:
    """Accept any number of compared steps, because the pods train on until the test sees an upload and kills them."""
    exact = run.condition("RecoveryExact")
    assert (exact["status"], exact["reason"]) in (("True", "ChecksPassed"), ("Unknown", "NoRepeatedSteps")), exact


def test_trainer_survives_the_loss_of_all_pods(bucket: Bucket) -> None:
    script = "hf_trainer.py"
    command = with_fault("hang", 1, 35, script)
    with bucket.start(command, env={"STEP_SECONDS": "0.1"}, recovery=NO_BUDGET, snapshot_steps=1) as run:
        run.wait_until(lambda: bucket.find("checkpoints/.*/manifest.json"))
        run.kill_worker(0, 1)
        status = run.wait()["status"]
    assert status["state"] == "Succeeded"
    assert status["recovery"]["last"]["restoredStep"] > 0
    assert_no_state_is_lost(run)
    assert "SharedFolder" not in str(status)
    assert run.digests == reference_digests(script)
    assert bucket.find("out/checkpoint-40/rng_state_1.pth")
    assert b"final rank=1" in bucket.read(bucket.find(r"logs/.*/rank-1.*\.log")[-1])


def test_loop_survives_the_loss_of_all_pods(bucket: Bucket) -> None:
    kind = "fsdp"
    command = ["python", str(SCRIPTS / "with_fault.py"), "none", "0", "0", str(SCRIPTS / "large_loop.py"), kind]
    recovery = {"resumeLoops": True}
    with bucket.start(
        command, {"everySteps": 8}, env={"STEP_SECONDS": "0.3"}, recovery=recovery, snapshot_steps=None
    ) as run:
        run.wait_until(lambda: bucket.find("checkpoints/.*/manifest.json"))
        run.kill_worker(0, 1)
        assert run.wait()["status"]["recovery"]["last"]["restoredStep"] in (8, 16, 24)
    assert_no_state_is_lost(run)
    assert run.digests == reference_digests("large_loop.py", kind)


def test_all_pods_load_the_best_shards(bucket: Bucket) -> None:
    options = "load_best_model_at_end=True, eval_strategy='steps', eval_steps=5, greater_is_better=True, use_cpu"
    text = (SCRIPTS / "sharded_trainer.py").read_text().replace(*WIDE_LAYERS).replace("use_cpu", options)
    text = text.replace("save_total_limit=2", "save_total_limit=1")
    script = bucket.folder / "best.py"
    script.write_text(text.replace("train_dataset=", "eval_dataset=rows[:8], train_dataset="))
    with bucket.start(with_fault("none", 0, 0, script, "fsdp-sharded"), recovery=NO_BUDGET, snapshot_steps=1) as run:
        assert run.wait()["status"]["state"] == "Succeeded"
    assert run.digests == reference_digests(script, "fsdp-sharded")
    assert len({name.split("/")[1] for name in bucket.find("out/checkpoint-.*")}) == 1


def test_evicted_pod_loses_no_output(bucket: Bucket) -> None:
    (bucket.folder / "slow").touch()
    with bucket.start_script(APPENDING_LOOP, recovery=NO_BUDGET | {"resumeLoops": True}, snapshot_steps=1) as run:
        run.wait_for_step(5)
        run.kill_worker(0, number=signal.SIGTERM)
        run.wait_until(lambda: run.status["incarnation"] > 1)
        (bucket.folder / "slow").unlink()
        assert run.wait()["status"]["recovery"]["last"]["lostSteps"] == 0
    steps = list(map(int, bucket.read("steps-0").split()))
    assert list(dict.fromkeys(steps)) == list(range(600)) and len(steps) <= 602  # A drain makes two more steps.
    assert (run.job_dir / "bucket-copy" / "steps-0").read_bytes() == bucket.read("steps-0")


def test_best_checkpoint_stays_in_the_bucket(bucket: Bucket) -> None:
    spec = {"entrypoint": "support.tasks.basic:build_worsening", "evaluation": {"everySteps": 4, "metric": "evalLoss"}}
    with bucket.start(checkpoint={"everySteps": 2, "keep": 1}, workers=1, snapshot_steps=1, **spec) as run:
        best = run.wait()["status"]["progress"]["best"]["step"]
    assert bucket.find(".*/manifest.json") == [f"checkpoints/step-{step:08d}/manifest.json" for step in (best, 24)]


def test_job_waits_until_its_result_is_stored(bucket: Bucket, server: S3Server) -> None:
    line = 'echo started; until [ -e go ]; do sleep 0.1; done; echo model > "$DISTTRAIN_JOB_DIR/result"'
    server.stop()
    with bucket.start(["sh", "-c", line], workers=1, recovery=NO_BUDGET, snapshot_steps=1) as run:
        run.wait_until(lambda: run.warning("RemoteCopy").get("reason") == "RemoteUnreachable")
        server.start()
        run.wait_for_log(r"\] started")
        server.stop()
        (bucket.folder / "go").touch()
        run.wait_until(lambda: run.log.count("not synchronized") == 2)
        assert run.status["state"] != "Succeeded"
        server.start()
        assert run.wait()["status"]["state"] == "Succeeded"
    assert bucket.read("result") == b"model\n"
    assert not run.warning("RemoteCopy")


def test_read_only_credentials_fail_once(bucket: Bucket) -> None:
    env = {"AWS_ACCESS_KEY_ID": "reader", "_DISTTRAIN_DENIAL_SECONDS": "0"}
    with bucket.start(["echo", "started"], workers=1, env=env, snapshot_steps=1) as run:
        assert run.wait()["status"]["incarnation"] == 1
    assert "AccessDenied" in run.condition("Failed")["message"]
    assert "] started" not in run.log
