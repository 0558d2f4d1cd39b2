"""A job is submitted again under the same name, with real ranks."""

from __future__ import annotations

import json
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

pytest.importorskip("torch")

from disttrain_contract import env
from disttrain_contract.env import CheckpointConfig, RunConfig
from disttrain_contract.failures import FailureClass
from disttrain_runtime.checkpoint.previous_run import check_previous_run, read_record
from disttrain_runtime.checkpoint.volume import Volume
from disttrain_runtime.config import from_command_line
from disttrain_runtime.errors import RunChangedError
from support.harness.agent_process import AgentProcess, until
from support.harness.agent_server import Rig
from support.harness.agents import UID, assignment
from support.harness.gloo_ranks import Ranks, checkpoint_digests

pytestmark = pytest.mark.torch


def build_config(*args: str, resume: str = "IfUnchanged", remote: str | None = None) -> RunConfig:
    checkpoint = CheckpointConfig(every_steps=4, asynchronous=False, resume=resume, remote=remote)
    return RunConfig(entrypoint="support.tasks.basic:build", args=args, checkpoint=checkpoint)


def run_job(job_dir: Path, uid: str, run: RunConfig, incarnation: int = 1) -> Ranks:
    logs, variables = job_dir.with_name(f"logs-{uid}-{incarnation}"), {env.IMAGE: "trainer:1"}
    with Ranks(logs, run, 2, job_dir=job_dir, uid=uid, incarnation=incarnation, env=variables) as ranks:
        ranks.wait_for_exit()
    return ranks


def read_files(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


@pytest.fixture(scope="module")
def finished(tmp_path_factory: pytest.TempPathFactory) -> Path:
    root = tmp_path_factory.mktemp("finished")
    assert run_job(root / "job", "first", build_config("--steps=8", remote=f"file://{root}/remote")).exit_codes == [
        0,
        0,
    ]
    return root


@pytest.fixture
def job_dir(finished: Path, tmp_path: Path) -> Path:
    """The volume of a job that finished 8 steps. Its remote storage is the sibling `remote`."""
    shutil.copytree(finished, tmp_path, dirs_exist_ok=True)
    return tmp_path / "job"


@pytest.mark.parametrize("place", ["job", "remote"])
def test_changed_args_stop_before_training(job_dir: Path, tmp_path: Path, place: str) -> None:
    if place == "remote":
        shutil.rmtree(job_dir)
    before = read_files(tmp_path / place)
    ranks = run_job(job_dir, "second", build_config("--steps=8", "--noise=0.5", remote=f"file://{tmp_path}/remote"))
    failure = ranks.reports.failure(0)
    assert (failure.failure_class, failure.exit_code) == (FailureClass.RUN_CHANGED, 64)
    assert all(text in failure.message for text in ("[--noise=0.5]", "resume: Always", "(--fresh)"))
    assert not ranks.reports.restores and read_files(tmp_path / place) == before


def test_unchanged_rerun_reports_the_earlier_model(job_dir: Path) -> None:
    ranks = run_job(job_dir, "second", build_config("--steps=8"))
    assert ranks.exit_codes == [0, 0] and not ranks.reports.checkpoints
    assert ranks.reports.restores[0].inherited_path == str(job_dir / "checkpoints/step-00000008")
    assert ranks.reports.progress.step == 8


def test_always_continues_and_updates_the_record(job_dir: Path) -> None:
    first = read_record(job_dir)
    other_model = run_job(job_dir, "second", build_config("--steps=8", "--width=8", resume="Always"))
    assert other_model.reports.failure(0).failure_class is FailureClass.ENTRYPOINT and read_record(job_dir) == first
    longer = run_job(job_dir, "third", build_config("--steps=12", resume="Always"))
    assert (longer.reports.restores[0].step, longer.reports.checkpoints[-1].step) == (8, 12)
    assert read_record(job_dir) == replace(first, job_uid="third", args=("--steps=12",))


def test_never_trains_from_step_0_once(job_dir: Path, tmp_path: Path) -> None:
    old, args = checkpoint_digests(job_dir, 8), ("--steps=4", "--noise=0.5")
    fresh = build_config(*args, resume="Never", remote=f"file://{tmp_path}/remote")
    reports = run_job(job_dir, "second", fresh).reports
    (start,) = reports.restores
    assert (start.source, start.archive_path) == ("none", str(job_dir / "previous/before-second"))
    assert checkpoint_digests(Path(start.archive_path), 8) == old and Volume(job_dir).steps() == (4,)
    assert list(reports.training_metrics) == [1, 2, 3, 4]
    run_job(tmp_path / "reference", "reference", build_config(*args))
    assert checkpoint_digests(job_dir, 4) == checkpoint_digests(tmp_path / "reference", 4)
    shutil.rmtree(job_dir)
    (recovered,) = run_job(job_dir, "second", fresh, incarnation=2).reports.restores
    assert (recovered.step, recovered.source, recovered.inherited_path) == (4, "remote", "")


def test_local_runs_are_checked_on_every_start(job_dir: Path) -> None:
    words = ["--entrypoint", "support.tasks.basic:build"]
    by_hand = [from_command_line([*words, "--checkpoints", str(job_dir)], {}) for _ in range(2)]
    assert len({config.identity.record.job_uid for config in by_hand}) == 2
    with pytest.raises(RunChangedError, match="Pass --resume Always"):
        check_previous_run(job_dir, by_hand[0].identity.record, by_hand[0].run.checkpoint.resume)
    assert from_command_line([*words, "--resume", "Always"], {}).run.checkpoint.resume == "Always"


async def test_agent_refuses_a_changed_digest_and_leaves_the_logs(job_dir: Path, tmp_path: Path, rig: Rig) -> None:
    record = json.loads((job_dir / "run.json").read_text()) | {"image": "", "image_digest": "sha256:aaaa"}
    (job_dir / "run.json").write_text(json.dumps(record))
    before, run = read_files(job_dir), replace(build_config("--steps=8"), processes_per_worker=2)
    agent = AgentProcess(tmp_path, run, f"wss://localhost:{rig.port}", rig.certificates.ca, volume=tmp_path)
    first = assignment(1, processes=2)
    first = replace(first, membership=replace(first.membership, image_digest="sha256:bbbb"))
    try:
        agent.configure(job="job").start_warm()
        await until(lambda: rig.hub.assign(UID, first), "the agent")
        await until(lambda: "are from a different run" in agent.output, "the refusal", seconds=90)
        rig.hub.assign(UID, replace(first, stop="the job has finished"))
        assert await agent.wait_for_exit() == 64, agent.output
    finally:
        agent.cleanup()
    failure = agent.termination_report.failure
    assert failure.failure_class is FailureClass.RUN_CHANGED
    assert "the image digest was sha256:aaaa and is now sha256:bbbb" in failure.message
    after = read_files(job_dir)
    assert {path: after[path] for path in after if path.parent != job_dir / "logs/agents"} == before
