"""Tests the preparation of a job on a real directory, with the real pip and a real git server."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from disttrain_contract import env
from disttrain_contract.agent_protocol import Preparation
from disttrain_contract.env import CheckpointConfig, PipConfig, RunConfig, SourceConfig, WorkerEnv
from disttrain_runtime.agent.preparation.errors import PackageError, SourceChangedError, SourceError
from disttrain_runtime.agent.preparation.files import list_files
from disttrain_runtime.agent.preparation.job import prepare_job, prepare_revision
from disttrain_runtime.run_record import build_record, list_differences
from support.harness.local_run import build_environment
from support.sources import GitRepository, build_archive, build_wheel, store_archive, write_files

OLD = {"train.py": "old", "gone.py": "gone", "table.csv": "empty", "lib/same.py": "same"}
NEW = {"train.py": "new", "table.csv": "empty", "lib/same.py": "same", "lib/added.py": "added"}


class Volume:
    """A job's directory, which pods of successive jobs prepare."""

    def __init__(self, folder: Path) -> None:
        self.job_dir, self.work, self.mount = folder / "job", folder / "job/work", folder / "mount"
        self.activities: list[Preparation] = []

    def build_worker(self, uid: str, resume: str = "IfUnchanged", **run: Any) -> WorkerEnv:
        worker = WorkerEnv(
            job="job", job_uid=uid, namespace="", pod_name="", pod_uid="", pod_ip="", node_name="", worker_index=0,
            workers=1, operator_url="", checkpoint_mount=str(self.job_dir.parent),
            run=RunConfig(command=("true",), checkpoint=CheckpointConfig(resume=resume), **run),
        )  # fmt: skip
        return WorkerEnv.from_env(worker.to_env())

    def prepare(self, uid: str, resume: str = "IfUnchanged", *, is_updated: bool = False, **run: Any) -> dict[str, str]:
        environment = build_environment({env.SOURCE_MOUNT: str(self.mount), env.IMAGE: "image", "PIP_NO_INDEX": "1"})
        return prepare_job(self.build_worker(uid, resume, **run), environment, self.report, is_updated=is_updated)

    def report(self, preparation: Preparation) -> None:
        self.activities.append(preparation)

    def upload(self, files: Mapping[str, str | bytes]) -> SourceConfig:
        return SourceConfig(archive=store_archive(self.job_dir, build_archive(files)))

    def read(self, directory: str = "work") -> dict[str, str]:
        root = (self.job_dir / directory).resolve()
        return {str(path.relative_to(root)): path.read_text() for path in list_files(root) if path.is_file()}


@pytest.fixture
def volume(tmp_path: Path) -> Volume:
    return Volume(tmp_path)


def test_concurrent_pods_unpack_once(volume: Volume) -> None:
    source = volume.upload(OLD)
    with ThreadPoolExecutor(4) as pool:
        results = list(pool.map(lambda _: volume.prepare("a", source=source), range(4)))
    assert len(volume.activities) == 1 and volume.read() == OLD
    assert {result[env.SOURCE_DIGEST] for result in results} == {f"sha256:{source.archive}"}


@pytest.mark.parametrize("resume", ["IfUnchanged", "Never"])
def test_replacement_pod_changes_nothing(volume: Volume, resume: str) -> None:
    source = volume.upload(OLD)
    volume.prepare("a", resume, source=source)
    write_files(volume.work, saved := {"model.pt": "weights", "table.csv": "rows"})
    volume.prepare("a", resume, source=source)
    assert volume.read() == OLD | saved


def test_missing_or_damaged_archive(volume: Volume) -> None:
    with pytest.raises(SourceError, match="is not on the volume"):
        volume.prepare("a", source=SourceConfig(archive="0" * 64))
    source = volume.upload(OLD)
    next((volume.job_dir / "sources").iterdir()).write_bytes(build_archive(NEW))
    with pytest.raises(SourceError, match="is damaged"):
        volume.prepare("a", source=source)
    assert not volume.work.exists()


def test_same_source_keeps_saved_files(volume: Volume) -> None:
    volume.prepare("a", source=volume.upload(OLD))
    write_files(volume.work, saved := {"model.pt": "weights", "table.csv": "rows"})
    volume.prepare("b", source=volume.upload(OLD))
    assert volume.read() == OLD | saved


def test_edited_source_replaces_copy_without_saved_files(volume: Volume) -> None:
    write_files(volume.job_dir, {"data/train.csv": "older than the job"})
    volume.prepare("a", source=volume.upload(OLD))
    write_files(volume.job_dir, {"work/__pycache__/gone.pyc": "", "logs/rank-0.log": "", "fence.lock": ""})
    volume.prepare("b", source=volume.upload(NEW))
    assert volume.read() == NEW


@pytest.mark.parametrize("saved", ["work/out/last.pt", "work/table.csv", "last.pt", "checkpoints/last.pt"])
def test_edited_source_does_not_find_saved_files(volume: Volume, saved: str) -> None:
    write_files(volume.job_dir, {"data/train.csv": "older than the job"})
    volume.prepare("a", source=volume.upload(OLD))
    write_files(volume.job_dir, {saved: "weights"})
    before = volume.read()
    with pytest.raises(SourceChangedError, match=rf"\({saved}\) are from a different run.*resume: Always"):
        volume.prepare("b", source=volume.upload(NEW))
    assert volume.read() == before

    volume.prepare("c", "Never", source=volume.upload(NEW))
    assert volume.read() == NEW and volume.read(".").get(saved) != "weights"
    assert volume.read("previous/files-before-c")[saved] == "weights" and volume.read("data")


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({"args": ("--lr", "2")}, r"args had \[--lr 1\] and now have \[--lr 2\]"),
        ({"pip": PipConfig(packages=("six",))}, "the requirements of spec.pip have changed"),
    ],
)
def test_changed_run_does_not_find_saved_files(volume: Volume, change: dict[str, Any], expected: str) -> None:
    run = {"source": volume.upload(OLD), "args": ("--lr", "1")}
    volume.prepare("a", **run)
    write_files(volume.work, {"last.pt": "weights"})
    with pytest.raises(SourceChangedError, match=expected):
        volume.prepare("b", **run | change)
    volume.prepare("c", **run)
    assert volume.read()["last.pt"] == "weights"


def test_resume_always_updates_code_and_keeps_saved_files(volume: Volume) -> None:
    volume.prepare("a", source=volume.upload(OLD))
    write_files(volume.work, {"model.pt": "weights", "table.csv": "rows", "lib/added.py": "generated"})
    volume.prepare("b", "Always", source=volume.upload(NEW))
    assert volume.read() == NEW | {"model.pt": "weights", "table.csv": "rows"}
    assert volume.read("previous/files-before-b") == {"work/lib/added.py": "generated"}


def test_update_does_not_follow_links_of_the_program(volume: Volume, tmp_path: Path) -> None:
    volume.prepare("a", source=volume.upload({"lib/gone.py": "old", "name": "a file"}))
    write_files(tmp_path / "data", {"gone.py": "old"})
    shutil.rmtree(volume.work / "lib")
    (volume.work / "lib").symlink_to(tmp_path / "data")
    volume.prepare("b", "Always", source=volume.upload(new := {"lib/added.py": "new", "name/a": "in a directory"}))
    assert volume.read() == new and volume.read("../data") == {"gone.py": "old"}


@pytest.mark.parametrize(("resume", "next_files"), [("Always", NEW), ("Always", OLD), ("Never", NEW)])
def test_crash_at_each_rename(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, resume: str, next_files: dict[str, str]
) -> None:
    """After the crash, either the same job continues or a new job returns to the old source."""
    remaining = [-1]

    def crash_when_due(real: Any) -> Any:
        def call(*arguments: Any) -> Any:
            remaining[0] -= 1
            if remaining[0] == -1:
                raise KeyboardInterrupt
            return real(*arguments)

        return call

    for name in ("rename", "replace"):
        monkeypatch.setattr(Path, name, crash_when_due(getattr(Path, name)))
    for renames in range(4):
        volume = Volume(tmp_path / str(renames))
        volume.prepare("a", source=volume.upload(OLD))
        write_files(volume.work, saved := {"model.pt": "weights"})
        remaining[0] = renames
        with pytest.raises(KeyboardInterrupt):
            volume.prepare("b", resume, source=volume.upload(NEW))
        volume.prepare("b" if next_files is NEW else "c", resume, source=volume.upload(next_files))
        assert volume.read() == next_files | (saved if resume == "Always" else {})
        assert "weights" in volume.read(".").values()


def test_config_map_is_awaited_and_frozen(volume: Volume) -> None:
    def create_when_blocked(preparation: Preparation) -> None:
        if preparation.is_blocked:
            write_files(volume.mount / "..version-1", {"run.sh": "#!/bin/sh"})
            (volume.mount / "..data").symlink_to("..version-1")
            (volume.mount / "run.sh").symlink_to("..data/run.sh")

    volume.report = create_when_blocked
    first = volume.prepare("a", source=SourceConfig(config_map="code"))
    shutil.rmtree(volume.mount)
    assert volume.prepare("a", source=SourceConfig(config_map="code")) == first
    assert volume.read() == {"run.sh": "#!/bin/sh"} and os.access(volume.work / "run.sh", os.X_OK)


def test_source_and_packages_identify_a_run() -> None:
    old = build_record("a", RunConfig(), {env.SOURCE_DIGEST: "sha256:1", env.PACKAGES_DIGEST: "sha256:3"})
    new = build_record("b", RunConfig(), {env.SOURCE_DIGEST: "sha256:2"})
    assert list(list_differences(old, new)) == [
        "the source was sha256:1 and is now sha256:2",
        "the requirements of spec.pip have changed",
    ]


def test_private_repository_is_pinned_once(volume: Volume, tmp_path: Path) -> None:
    repository = GitRepository(tmp_path / "repository")
    commit = repository.commit(OLD)
    write_files(volume.mount, {"username": "me", "password": "token\n"})
    with repository.serve("me:token") as url:
        first = volume.prepare("a", source=SourceConfig(repository=url, secret="login"))
        repository.commit(NEW)
        assert volume.prepare("a", source=SourceConfig(repository=url, secret="login")) == first
    assert first[env.SOURCE_COMMIT] == commit and volume.read() == OLD


def test_git_revisions_and_errors(volume: Volume, tmp_path: Path) -> None:
    repository = GitRepository(tmp_path / "repository")
    (repository.path / "link").symlink_to("version")
    commits = [repository.commit({"version": str(number)}) for number in range(4)]
    repository.git("tag", "--annotate", "--message=Release", "v1", commits[1])
    repository.git("branch", "topic/a", commits[2])
    with repository.serve() as url:
        cases = [(url, "v1", 1), (url, "topic/a", 2), (url, commits[0], 0), (url, commits[0][:8], 0)]
        for uid, (location, revision, number) in enumerate([*cases, (repository.path.as_uri(), "main", 3)]):
            result = volume.prepare(str(uid), source=SourceConfig(repository=location, revision=revision))
            assert result[env.SOURCE_COMMIT] == commits[number] and (volume.work / "link").read_text() == str(number)
        for revision in ("typo", "1" * 40):
            with pytest.raises(SourceError, match=f"no branch, tag or commit named {revision}"):
                volume.prepare("b", source=SourceConfig(repository=url, revision=revision))
        with pytest.raises(SourceError, match="no such repository"):
            volume.prepare("b", source=SourceConfig(repository=f"{url}-typo"))
    with repository.serve("me:token") as url, pytest.raises(SourceError, match="denied access.*secretName"):
        volume.prepare("b", source=SourceConfig(repository=url))


def test_packages_of_the_image_are_kept(volume: Volume, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The newest `vision` needs another torch. The image here has only a stand-in for torch 2.1."""
    image, wheels = tmp_path / "image", tmp_path / "wheels"
    write_files(image, {"torch.py": "", "torch-2.1+cpu.dist-info/RECORD": "torch.py,,\n"})
    write_files(image, {"torch-2.1+cpu.dist-info/METADATA": "Metadata-Version: 2.1\nName: torch\nVersion: 2.1+cpu\n"})
    monkeypatch.setattr(sys, "path", [sys.path[0], str(image), *sys.path[1:]])
    write_files(wheels, build_wheel("vision", "1", "torch==2.1") | build_wheel("vision", "2", "torch==2.2"))
    write_files(wheels, build_wheel("torch", "2.2"))
    before = volume.read("../image")

    def install(uid: str, *packages: str) -> list[str]:
        result = volume.prepare(uid, pip=PipConfig(packages=(f"--find-links {wheels}", *packages)))
        return sorted(path.stem for path in Path(result[env.PACKAGES_PATH]).glob("*.dist-info"))

    assert install("a", "torch", "vision") == ["vision-1"]
    assert install("b", "vision==2") == ["torch-2.2", "vision-2"]
    assert volume.read("../image") == before
    with pytest.raises(PackageError, match="No matching distribution found for typo. Correct"):
        install("c", "typo")
    assert not list((volume.job_dir / "packages").iterdir())


def test_packages_hide_the_image_but_not_the_standard_library(
    volume: Volume, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_files(tmp_path / "wheels", build_wheel("xxhash", "99") | build_wheel("argparse", "1"))
    monkeypatch.setenv("PIP_FIND_LINKS", str(tmp_path / "wheels"))
    environment = volume.prepare("a", pip=(pip := PipConfig(packages=("xxhash==99", "argparse"))))
    code = "import argparse, xxhash; print(xxhash.VERSION, hasattr(argparse, 'ArgumentParser'))"
    assert subprocess.check_output([sys.executable, "-c", code], env=environment, text=True) == "99 True\n"
    shutil.rmtree(tmp_path / "wheels")
    assert volume.prepare("b", pip=pip) == environment, "a later job with the same requirements installs nothing"


def test_package_is_built_from_the_source(volume: Volume) -> None:
    """The build backend needs the standard library, and only copies a finished wheel."""
    ((name, wheel),) = build_wheel("project", "1").items()
    files = {
        "pyproject.toml": '[build-system]\nrequires = []\nbuild-backend = "backend"\nbackend-path = ["."]',
        "backend.py": f"import shutil\ndef build_wheel(out, *_, **__):\n shutil.copy({name!r}, out)\n return {name!r}",
        name: wheel,
    }
    environment = volume.prepare("a", source=volume.upload(files), pip=PipConfig(packages=(".",)))
    assert subprocess.check_output(["project-version"], env=environment, text=True) == "script of project 1\n"


def test_update_changes_the_packages(volume: Volume, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_files(tmp_path / "wheels", build_wheel("model", "1"))
    monkeypatch.setenv("PIP_FIND_LINKS", str(tmp_path / "wheels"))

    def update(environment: dict[str, str], number: int, *packages: str) -> dict[str, str]:
        worker = volume.build_worker("a", pip=PipConfig(packages=packages) if packages else None)
        return environment | prepare_revision(worker, environment, number, volume.report)

    first = volume.prepare("a", pip=PipConfig(packages=("model",)))
    write_files(tmp_path / "wheels", build_wheel("model", "2") | build_wheel("table", "1"))
    with pytest.raises(PackageError, match="No matching distribution found for typo"):
        update(first, 1, "model", "typo")
    late = volume.prepare("a", is_updated=True, pip=PipConfig(packages=("model", "typo")))
    assert late == first, "a pod that is created meanwhile starts with the earlier packages"

    first = update(first, 2, "model", "table")
    output = subprocess.check_output("model-version; table-version", shell=True, env=first, text=True)
    assert output == "script of model 1\nscript of table 1\n"
    assert update(late, 2, "model", "table") == first == update(first, 3, "model", "table")
    assert len(volume.activities) == 3 and len(list((volume.job_dir / "packages").iterdir())) == 1

    first = update(first, 4, "model==2")
    assert subprocess.check_output(["model-version"], env=first, text=True) == "script of model 2\n"
    first = update(first, 5)
    assert not first[env.PACKAGES_PATH] and shutil.which("model-version", path=first["PATH"]) is None


def test_missing_requirements_file(volume: Volume) -> None:
    with pytest.raises(PackageError, match="cannot read spec.pip.requirementsFile at .*work/requirements.txt"):
        volume.prepare("a", source=volume.upload(OLD), pip=PipConfig(requirements_file="requirements.txt"))


def test_submodule_and_lfs_file_cause_warnings(
    volume: Volume, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    repository = GitRepository(tmp_path / "repository")
    GitRepository(repository.path / "library").commit({"code.py": ""})
    files = {"data.bin": "version https://git-lfs.github.com/spec/v1"}
    repository.commit(files)
    with caplog.at_level("INFO"):
        volume.prepare("a", source=SourceConfig(repository=repository.path.as_uri()))
    assert volume.read() == files
    assert "warning: library is empty" in caplog.text
    assert "warning: data.bin is only a pointer" in caplog.text
