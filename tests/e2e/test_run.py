"""Tests `disttrain run` on the cluster, from a directory with a script to a model on the local disk."""

from __future__ import annotations

import hashlib
import os
import re
import shlex
import shutil
import signal
from dataclasses import replace
from pathlib import Path

import pytest
import yaml

from dev.access import environment, image
from disttrain.cli.exits import CliExitCode
from support.harness.cluster import Cluster, demo_image
from support.harness.local_run import SCRIPTS, parse_digests
from support.harness.project import Project
from support.pretrained import download_vit

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(900)]

HASH_DATA = """
import hashlib, os, pathlib, time
print("digest", hashlib.sha256(pathlib.Path("data.bin").read_bytes()).hexdigest(), sorted(os.listdir()))
print("token", os.environ["TOKEN"], "resumed", os.path.exists("saved"), flush=True)
pathlib.Path("saved").touch()
time.sleep(float(os.environ.get("PAUSE", 0)))
"""


def test_trainer_script_survives_killed_pod_and_is_downloaded(project: Project) -> None:
    cluster = project.cluster
    script = (SCRIPTS / "hf_trainer.py").read_text()
    before, call, after = script.partition("    newest = ")
    pause = "    trainer.model.register_forward_hook(lambda *_: __import__('time').sleep(float(os.environ['PAUSE'])))\n"
    assert call, "the script has changed"
    (project.directory / "train.py").write_text(before + pause + call + after)
    line = ["--image", image("stock", environment()), "--", "python", "train.py", "--steps=80"]

    def download(output: str) -> bytes:
        program, *arguments = shlex.split(output.splitlines()[-1])
        assert (program, arguments[0]) == ("disttrain", "cp"), output
        project.run(*arguments)
        return (project.directory / arguments[2] / "out/final/model.safetensors").read_bytes()

    with project.start("run", "--env=PAUSE=0.25", "--workers=2", *line) as process:
        train = cluster.job(project.wait_for(process, r"job (\S+) created")[1])
        train.wait_step(10)
        (project.directory / "train.py").rename(project.directory / "moved.py")  # The new pod must not need it.
        cluster.kubectl("delete", "pod", f"{train.name}-1", "--force", "--grace-period=0")
        assert process.wait(400) == 0, project.output
    output = project.output
    assert train.status["recovery"]["count"] >= 1
    assert "replaced by a new pod" in output and re.search(r"\[rank 1\] final rank=1 world=2 step=80", output), output
    disturbed = download(output)

    (project.directory / "moved.py").rename(project.directory / "train.py")
    assert download(project.run("run", "--env=PAUSE=0", "--workers=1", "--processes-per-worker=2", *line)) == disturbed
    assert len({job["spec"]["source"]["archive"]["sha256"] for job in cluster.list("dtj")}) == 1


@pytest.mark.more
def test_pretrained_vit_survives_deleted_pod_and_preemption(project: Project) -> None:
    cluster = project.cluster
    shutil.copy(SCRIPTS / "hf_vit.py", project.directory)
    shutil.copytree(download_vit(), project.directory / "vit")
    options = ["--workers=2", "--max-upload-size=500Mi", "--image", image("stock", environment())]
    line = [*options, "--", "python", "hf_vit.py", "--model=vit"]

    with project.start("run", "--env=PAUSE=4", "--snapshot-every-steps=1", *line) as process:
        train = cluster.job(project.wait_for(process, r"job (\S+) created")[1])
        project.wait_for(process, "2 steps are done")
        cluster.kubectl("delete", "pod", f"{train.name}-1", "--force", "--grace-period=0")
        cluster.until("the checks", lambda: train.status.get("recovery", {}).get("checks", {}).get("checked"))
        assert train.status["recovery"]["last"]["source"] == "memory"
        # A scheduler preempts pods by deleting them with their grace period.
        cluster.kubectl("delete", "pod", *train.pods(), "--wait=false")
        assert process.wait(400) == 0, project.output
    disturbed = parse_digests(project.output)
    recovery = train.status["recovery"]["last"]
    assert recovery["source"] != "memory"
    assert 1 < recovery["restoredStep"] < 10
    assert recovery["lostSteps"] == 0
    assert train.condition("RecoveryExact")["reason"] in ("ChecksPassed", "NoRepeatedSteps")

    assert len(disturbed) == 2
    assert parse_digests(project.run("run", *line)) == disturbed


@pytest.mark.more
def test_large_upload_interruptions_and_resume(project: Project) -> None:
    cluster, data = project.cluster, os.urandom(100 * 10**6)
    for name, content in {"data.bin": data, "train.py": HASH_DATA.encode(), ".env": b"A=1"}.items():
        (project.directory / name).write_bytes(content)
    cluster.kubectl("create", "secret", "generic", "tokens", "--from-literal=TOKEN=word")
    line = ["--secret=tokens", "--env=PAUSE=10", "--", "python", "train.py"]

    with project.start("run", *line) as process:
        project.wait_for(process, "uploading 2 files")
        process.send_signal(signal.SIGINT)
        assert process.wait(60) == 130
    cluster.until("nothing is left", lambda: not any(cluster.list(kind) for kind in ("dtj", "pvc", "pods")))

    with project.start("run", *line) as process:
        project.wait_for(process, "uploading 2 files")  # Leaving the block kills it.
    with project.start("run", *line) as process:
        project.wait_for(process, "token word resumed False")
        process.send_signal(signal.SIGINT)
        assert process.wait(60) == 130
    assert f"digest {hashlib.sha256(data).hexdigest()} ['data.bin', 'train.py']" in project.output
    (job,), (claim,) = cluster.list("dtj"), cluster.list("pvc")
    name = job["metadata"]["name"]
    assert claim["metadata"]["name"] == f"{name}-checkpoints"
    cluster.job(name).wait("Succeeded")

    assert "resumed True" in project.run("run", "--resume", name)
    project.run("delete", name, "--wait")
    (project.directory / "train.py").write_text(HASH_DATA + "# edited\n")
    assert "different run" in project.run("run", "--resume", name, *line, code=1)
    assert "resumed True" in project.run("run", "--resume", name, "--checkpoint-resume=Always", *line)


@pytest.mark.more
def test_one_node_with_the_editor_role(cluster: Cluster, tmp_path: Path) -> None:
    """The role may read neither Secrets nor StorageClasses."""
    cluster.kubectl("create", "serviceaccount", "user")
    account = f"--serviceaccount={cluster.namespace}:user"
    cluster.kubectl("create", "rolebinding", "user", "--clusterrole=disttrain-editor", account)
    cluster.kubectl("create", "secret", "generic", "tokens", "--from-literal=TOKEN=word")
    config = yaml.safe_load(cluster.kubectl("config", "view", "--raw", "--minify", "--flatten").stdout)
    config["users"][0]["user"] = {"token": cluster.kubectl("create", "token", "user").stdout.strip()}
    (tmp_path / "kubeconfig").write_text(yaml.safe_dump(config))
    project = Project(replace(cluster, kubeconfig=tmp_path / "kubeconfig"), tmp_path)
    (project.directory / "train.py").write_text("import os; print('token', os.environ['TOKEN'])")

    options = ["--name=first", "--workers=2", "--secret=tokens", "--access-mode=ReadWriteOnce"]
    output = project.run("run", *options, "--", "python", "train.py")
    assert "the job stays on one node" in output and output.count("token word") == 2, output
    assert len({pod["spec"]["nodeName"] for pod in cluster.pods("first").values()}) == 1


@pytest.mark.more
@pytest.mark.timeout(1500)
def test_verify_reports_identical_steps_and_removes_its_job(project: Project) -> None:
    cluster = project.cluster
    (project.directory / "train.py").write_text((SCRIPTS / "hf_trainer.py").read_text())
    line = ["--timeout=600", "--image", image("stock", environment()), "--", "python", "train.py"]
    with project.start("verify", *line) as process:
        assert process.wait(1400) == 0, project.output
    rows = re.findall(r"^(\S+) +\d+ +(\w+) .* Identical", project.output, re.MULTILINE)
    methods = {"kill-rank": "Memory", "kill-rank-0": "Memory", "kill-all": "Checkpoint"}
    assert dict(rows) == methods, project.output
    (log,) = project.directory.glob("disttrain-runs/verify-*/faults/output.log")
    assert "restored from step 10" in log.read_text()
    cluster.until(
        "the jobs and claims are gone",
        lambda: "verify-" not in cluster.kubectl("get", "disttrainjobs,pvc", "-o", "name").stdout,
        120,
    )


@pytest.mark.more
def test_too_little_memory_is_fixed_under_limit_range(project: Project) -> None:
    cluster = project.cluster
    limits = [{"type": "Container", "min": {"cpu": "100m", "memory": "128Mi"}}]
    cluster.apply({"apiVersion": "v1", "kind": "LimitRange", "metadata": {"name": "team"}, "spec": {"limits": limits}})
    (project.directory / "train.py").write_text("open('model.txt', 'w').write(str(len(b'x' * 400_000_000)))")
    output = project.run("run", "--name=first", "--memory=300Mi", "--", "python", "train.py", code=1)
    assert "run --memory" in output and "NodeAvoided" not in output
    status = cluster.job("first").status
    assert cluster.job("first").condition("Failed")["reason"] == "NoProgress"
    # Another node takes an attempt of its own, unless there is none or a new pod has already gone there.
    responses = [each["response"] for each in status["recovery"]["history"]]
    assert status["attempts"] == (4 if responses == ["RestartRanks", "ReplacePods", "LeaveNode"] else 3)
    project.run("run", "--name=first", "--memory=1536Mi", "--", "python", "train.py")
    project.run("cp", "first:model.txt", "model.txt")
    assert (project.directory / "model.txt").read_text() == "400000000"


@pytest.mark.more
def test_quota_on_cpu_limits(project: Project) -> None:
    cluster = project.cluster
    hard = {"requests.cpu": "8", "limits.cpu": "8", "requests.memory": "16Gi", "limits.memory": "16Gi"}
    cluster.apply({"apiVersion": "v1", "kind": "ResourceQuota", "metadata": {"name": "team"}, "spec": {"hard": hard}})
    cluster.until("the quota counts", lambda: (cluster.get("resourcequota", "team") or {})["status"].get("used"))
    (project.directory / "train.py").write_text("open('model.txt', 'w').write('done')")
    line = ["--name=first", "--image", demo_image(), "--", "python", "train.py"]
    assert "--cpus and --memory" in project.run("run", *line, code=CliExitCode.REFUSED)
    assert not cluster.kubectl("get", "disttrainjobs,pvc", "-o", "name").stdout
    project.run("run", "--cpus=0.2", "--memory=1Gi", *line)
    project.run("cp", "first:model.txt", "model.txt")
    assert (project.directory / "model.txt").read_text() == "done"


@pytest.mark.more
def test_volume_that_fits_the_script_suffices(project: Project) -> None:
    shutil.copy(SCRIPTS / "full_volume.py", project.directory)
    options = ["--storage-class=disttrain-sized", "--storage-size=48Mi", "--image", image("stock", environment())]
    project.run("run", *options, "--", "python", "full_volume.py", "trainer", "1")
    assert [job["status"]["incarnation"] for job in project.cluster.list("dtj")] == [1]
