"""Tests how the agents of a job copy the source of an update."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from disttrain_contract import env
from disttrain_contract.agent_protocol import Revision
from disttrain_contract.env import CheckpointConfig, RunConfig, SourceConfig, WorkerEnv
from disttrain_contract.failures import FailureClass
from disttrain_runtime.agent.preparation import update, work_copy
from disttrain_runtime.agent.preparation.job import prepare_job
from disttrain_runtime.agent.preparation.update import Code, CodeUpdater
from disttrain_runtime.checkpoint.previous_run import read_record
from disttrain_runtime.run_record import build_record, encode_record
from support.sources import write_files

SOURCE = SourceConfig(config_map="code")


class FakePod:
    """An agent's updater, with the volumes as a kubelet writes them."""

    def __init__(self, root: Path, name: str, files: dict[str, str]) -> None:
        self._mount, self._versions = root / name, 0
        self._mount.mkdir()
        self.refresh(files, 0)
        run = RunConfig(command=("python", "train.py"), source=SOURCE, checkpoint=CheckpointConfig(resume="Never"))
        worker = WorkerEnv(
            job="job", job_uid="uid", namespace="test", pod_name=name, pod_uid=name, pod_ip="127.0.0.1",
            node_name="node", worker_index=0, workers=2, operator_url="", checkpoint_mount=str(root), run=run,
        )  # fmt: skip
        self.code = Code(worker, prepare_job(worker, {env.SOURCE_MOUNT: str(self._mount)}, lambda _: None))
        self.updater = CodeUpdater(self.code, self._mount / "revision", self._use, lambda: None)

    def _use(self, code: Code) -> None:
        self.code = code

    def refresh(self, files: dict[str, str], revision: int) -> None:
        self._versions += 1
        (folder := self._mount / f"..{self._versions}").mkdir()
        write_files(folder, files)
        (self._mount / "..new").symlink_to(folder.name)
        (self._mount / "..new").rename(self._mount / "..data")
        (self._mount / "revision").write_text(str(revision))

    async def update(self, number: int) -> None:
        revision = Revision(number=number, command=("python", "train.py"), args=("-v",), source=SOURCE)
        while task := self.updater.find_prerequisite(replace(revision, awaits_mounts=True), number + 1):
            await task


@pytest.fixture(autouse=True)
def shorten_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("MOUNT_POLL_SECONDS", "MOUNT_SETTLE_SECONDS", "WATCH_SECONDS"):
        monkeypatch.setattr(update, name, 0.001)


def read_work(root: Path) -> dict[str, str]:
    return {path.name: path.read_text() for path in (root / "job/work").iterdir()}


def test_update_waits_for_the_kubelet_and_keeps_saved_files(tmp_path: Path) -> None:
    pod = FakePod(tmp_path, "first", {"train.py": "old", "unused.py": "old"})
    (tmp_path / "job/work/model.pt").write_text("saved")
    (tmp_path / "job/run.json").write_bytes(encode_record(build_record("uid", pod.code.worker.run, {})))
    directory = (tmp_path / "job/work").stat().st_ino

    async def run() -> None:
        task = asyncio.create_task(pod.update(1))
        await asyncio.sleep(0.05)
        assert not task.done() and pod.updater.number == 0
        pod.refresh({"train.py": "new"}, 1)
        await task

    asyncio.run(run())
    assert read_work(tmp_path) == {"train.py": "new", "model.pt": "saved"}
    assert (tmp_path / "job/work").stat().st_ino == directory  # The agents and the fork servers are inside it.
    record = read_record(tmp_path / "job")
    assert (record.args, record.source_digest) == (("-v",), pod.code.environment[env.SOURCE_DIGEST])


def test_all_pods_run_the_copy_of_the_first(tmp_path: Path) -> None:
    first = FakePod(tmp_path, "first", {"train.py": "old"})
    first.refresh({"train.py": "new"}, 1)
    asyncio.run(first.update(1))
    late = FakePod(tmp_path, "late", {"train.py": "old"})  # It was created before the update.
    late.refresh({"train.py": "not applied"}, 1)
    asyncio.run(late.update(1))
    assert read_work(tmp_path) == {"train.py": "new"} and late.code.worker.run.args == ("-v",)
    assert late.code.environment[env.SOURCE_DIGEST] == first.code.environment[env.SOURCE_DIGEST]


def test_next_pod_completes_an_interrupted_update(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    first = FakePod(tmp_path, "first", {"train.py": "old"})
    (tmp_path / "job/work/model.pt").write_text("saved")
    first.refresh({"train.py": "new"}, 1)
    with monkeypatch.context() as patch:
        patch.setattr(work_copy.WorkCopy, "_set_aside", Mock(side_effect=OSError("the pod is lost")))
        asyncio.run(first.update(1))
    assert first.updater.failure.failure_class is FailureClass.STORAGE and "train.py" not in read_work(tmp_path)
    second = FakePod(tmp_path, "second", {"train.py": "new"})
    second.refresh({"train.py": "new"}, 1)
    asyncio.run(second.update(1))
    assert read_work(tmp_path) == {"train.py": "new", "model.pt": "saved"}


def test_refused_update_changes_nothing(tmp_path: Path) -> None:
    old = {"train.py": "old"}
    pod = FakePod(tmp_path, "first", old)
    pod.refresh({}, 1)
    asyncio.run(pod.update(1))
    assert (pod.updater.failure.failure_class, pod.updater.number, read_work(tmp_path)) == (FailureClass.SOURCE, 0, old)
    pod.refresh(old | {"train.py": "new"}, 2)
    asyncio.run(pod.update(2))
    assert (pod.updater.failure, read_work(tmp_path)["train.py"]) == (None, "new")


def test_changed_config_map_is_reported_until_it_is_used(tmp_path: Path) -> None:
    pod = FakePod(tmp_path, "first", {"run.sh": "#!/bin/sh"})

    async def run() -> list[bool]:
        watching, seen = asyncio.create_task(pod.updater.watch_config_map()), []
        for files in ({"run.sh": "#!/bin/sh"}, {}, {"run.sh": "#!/bin/bash"}, None):
            await pod.update(1) if files is None else pod.refresh(files, 1)
            await asyncio.sleep(0.05)
            seen.append(pod.updater.has_new_source)
        watching.cancel()
        return seen

    assert asyncio.run(run()) == [False, False, True, False]


def test_new_pod_reports_a_changed_config_map_at_once(tmp_path: Path) -> None:
    assert not FakePod(tmp_path, "first", {"train.py": "old"}).updater.has_new_source
    assert FakePod(tmp_path, "resumed", {"train.py": "new"}).updater.has_new_source
