"""Jobs with `checkpoint.remote` on a real S3 server: outages, credentials and reruns."""

from __future__ import annotations

import os
import signal
import subprocess
import time
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest

from disttrain_runtime.checkpoint.remote.store import connect
from support.harness.local_run import LocalRun
from support.harness.s3_server import BUCKET, S3Server
from support.remote_checkpoints import list_remote_steps

pytestmark = pytest.mark.torch

TASK = """
import os, time, torch
from disttrain_runtime import Task
from disttrain_runtime.checkpoint.remote import access

access.OUTAGE_WAIT_SECONDS = float(os.environ.get("WAIT_SECONDS", access.OUTAGE_WAIT_SECONDS))

def on_step(event):
    if event.step == 1:
        print("begins at step 0", flush=True)
    while event.step == 15 and os.path.exists("pause"):
        time.sleep(0.05)

def build():
    data = [(torch.ones(4), torch.ones(4))] * 4
    return Task(
        model=torch.nn.Linear(4, 4), train_data=data, loss=torch.nn.functional.mse_loss, batch_size=2, steps=20,
        optimizer=torch.optim.SGD, on_step=on_step,
    )
"""
NO_PATIENCE = {"_DISTTRAIN_DENIAL_SECONDS": "0"}
NO_BUDGET = {"budget": {"failures": 0}}


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3Server]:
    with S3Server(tmp_path_factory.mktemp("s3")) as running:
        yield running


@pytest.fixture
def url(server: S3Server, monkeypatch: pytest.MonkeyPatch) -> str:
    for name, value in server.env.items():
        monkeypatch.setenv(name, value)
    return f"s3://{BUCKET}/{uuid.uuid4().hex}"


def start(folder: Path, url: str | None, workers: int = 1, **env: str) -> LocalRun:
    (folder / "train.py").write_text(TASK)
    checkpoint = {"everySteps": 10} | ({"remote": url} if url else {})
    return LocalRun(
        folder,
        entrypoint="train:build",
        env=env | NO_PATIENCE,
        workers=workers,
        checkpoint=checkpoint,
        recovery=NO_BUDGET,
        snapshot_steps=1,
    )


def wait_for_refusal(run: LocalRun) -> str:
    assert run.wait()["status"]["incarnation"] == 1
    assert run.condition("Failed")["reason"] == "EntrypointError"
    assert "begins at step" not in run.log
    return run.condition("Failed")["message"]


def list_copies(url: str) -> list[int]:
    namespaces = connect(url).list_directories("")
    return list_remote_steps(connect(f"{url}/{namespaces[0]}/job")) if namespaces else []


def test_outages_at_start_and_end_use_no_budget(tmp_path: Path, server: S3Server, url: str) -> None:
    def end_outage(waiting: str, failure: str) -> None:
        run.wait_until(lambda: waiting in run.warning("RemoteCopy").get("message", ""))
        run.wait_until(lambda: failure in run.status.get("recovery", {}).get("last", {}).get("cause", ""))
        server.start()

    (tmp_path / "pause").touch()
    server.stop()
    with start(tmp_path, url, workers=2, WAIT_SECONDS="4") as run:
        end_outage("had to wait", "was not started")
        run.wait_for_log("begins at step 0")
        server.stop()
        (tmp_path / "pause").unlink()
        end_outage("step 20 is not yet", "only on the volume")
        status = run.wait()["status"]
    assert status["state"] == "Succeeded"
    assert status["incarnation"] > 1
    assert list_copies(url)[0] == 20
    assert f"step 20 is at {url}" in " ".join(run.log.split())


def test_waiting_job_can_be_stopped(tmp_path: Path, url: str) -> None:
    with start(tmp_path, url, AWS_ENDPOINT_URL="http://127.0.0.1:1") as run:
        run.wait_for_log("waiting for remote storage")
        run.process.send_signal(signal.SIGINT)
        assert run.wait()["status"]["state"] == "Suspended"
    assert "SIGKILL" not in run.log


def test_missing_google_credentials_fail_once(tmp_path: Path) -> None:
    env = {"GCE_METADATA_HOST": "127.0.0.1:1", "GCE_METADATA_IP": "127.0.0.1:1", "HOME": str(tmp_path)}
    with start(tmp_path, "gs://ckpt/x", **env) as run:
        assert "needs credentials" in wait_for_refusal(run)


EXPIRING_SCRIPT = """
import os, pathlib, time, torch, transformers

class Model(torch.nn.Linear):
    def forward(self, x):
        pathlib.Path(os.environ["AWS_SHARED_CREDENTIALS_FILE"]).write_text(os.environ["EXPIRED"])
        print(f"trains step {trainer.state.global_step + 1}.", flush=True)
        time.sleep(0.3 * os.path.exists("slow"))
        return {"loss": super().forward(x).sum()}

out = os.environ["DISTTRAIN_JOB_DIR"] + "/out"
arguments = transformers.TrainingArguments(out, max_steps=100, disable_tqdm=True, use_cpu=True)
trainer = transformers.Trainer(Model(4, 4), arguments, train_dataset=[{"x": torch.ones(4)}] * 800)
trainer.train()
trainer.save_model()
"""


def test_expired_credentials_lose_nothing(tmp_path: Path, server: S3Server) -> None:
    env = server.env | NO_PATIENCE
    profile = "[default]\naws_access_key_id={}\naws_secret_access_key={}\n"
    valid = profile.format(env.pop("AWS_ACCESS_KEY_ID"), env.pop("AWS_SECRET_ACCESS_KEY"))
    credentials = tmp_path / "credentials"
    env |= {"AWS_SHARED_CREDENTIALS_FILE": str(credentials), "EXPIRED": profile.format("old", "old")}
    (tmp_path / "train.py").write_text(EXPIRING_SCRIPT)

    def renew_and_start() -> LocalRun:
        credentials.write_text(valid)
        return LocalRun(
            tmp_path,
            ["python", "train.py"],
            env=env,
            workers=1,
            checkpoint={"remote": f"s3://{BUCKET}/e"},
            snapshot_steps=1,
        )

    (tmp_path / "slow").touch()
    with renew_and_start() as run:
        run.wait_for_log("trains step 2.")
        run.process.send_signal(signal.SIGINT)
        assert run.wait()["status"]["state"] == "Suspended"
        assert "training finished" not in run.log
    (tmp_path / "slow").unlink()
    with renew_and_start() as run:
        run.wait()
        assert "step 100 is only on the volume" in run.condition("Failed")["message"]
        assert "--checkpoint-resume Always" in run.condition("Failed")["message"]
        assert "trains step 1." not in run.log
    with renew_and_start() as run:
        assert run.wait()["status"]["state"] == "Succeeded"
        assert "trains step" not in run.log
        assert "step 100 is at" in run.status["checkpoint"]["remoteCopy"]
        assert (run.job_dir / "out/model.safetensors").exists()


def test_each_output_directory_has_its_own_copies(tmp_path: Path, url: str) -> None:
    (tmp_path / "train.py").write_text(TASK)
    for directory, trains in (("runs/a", True), ("runs/b", True), ("elsewhere/a", False)):
        cli = ["--workers=1", f"--output-dir={directory}", f"--checkpoint-remote={url}", "--entrypoint=train:build"]
        # By default, a job trains again after a success, wherever its checkpoints are.
        with LocalRun(tmp_path, cli=[*cli, "--checkpoint-resume=IfUnchanged"], snapshot_steps=None) as run:
            assert run.wait()["status"]["state"] == "Succeeded"
        assert ("begins at step 0" in run.log) is trains


@pytest.mark.skipif(os.geteuid() != 0 or not Path("/dev/fuse").exists(), reason="mounting needs root and FUSE")
def test_mounted_bucket_is_refused(tmp_path: Path, server: S3Server) -> None:
    mount = tmp_path / "job"
    mount.mkdir()
    command = server.build_rclone_command("mount", "--vfs-cache-mode=writes", f":s3:{BUCKET}/mounted", str(mount))
    with subprocess.Popen(
        command, env={"PATH": str(Path(command[0]).parents[1] / "sbin"), "HOME": str(tmp_path)}
    ) as rclone:
        try:
            while not mount.is_mount():
                assert rclone.poll() is None
                time.sleep(0.05)
            with start(tmp_path, None) as run:
                assert "--checkpoint-remote s3://BUCKET/PATH" in wait_for_refusal(run)
        finally:
            rclone.terminate()
