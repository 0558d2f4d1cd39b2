"""Tests that a file is replaced atomically, and written in place where a rename would change the result."""

from __future__ import annotations

import errno
import os
import stat
from pathlib import Path

import pytest

from disttrain_contract import env
from disttrain_runtime.instrumentation import atomic_save
from disttrain_runtime.instrumentation.atomic_save import write_atomically
from disttrain_runtime.rank import features


@pytest.fixture(params=["unnamed", "named"])
def target(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An existing file, on a file system with and without O_TMPFILE."""
    if request.param == "named":
        monkeypatch.delattr(os, "O_TMPFILE")
    monkeypatch.setattr(atomic_save, "_devices_without_rename", set())
    monkeypatch.setattr(features, "_reasons", {})
    (tmp_path / "model.pt").write_text("old")
    return tmp_path / "model.pt"


def write_new(path: str) -> None:
    Path(path).write_text("new")


def test_old_file_stays_until_new_one_is_complete(target: Path) -> None:
    def write(path: str) -> None:
        write_new(path)
        assert Path(path).name == "model.pt" and target.read_text() == "old"
        assert list(target.parent.rglob("*.pt")) == list(target.parent.rglob("*model*")) == [target]

    target.chmod(0o640)
    write_atomically(target, write)
    assert target.read_text() == "new" and stat.S_IMODE(target.stat().st_mode) == 0o640
    assert list(target.parent.iterdir()) == [target]


def test_error_keeps_old_file(target: Path) -> None:
    with pytest.raises(ZeroDivisionError):
        write_atomically(target, lambda path: (write_new(path), 1 / 0))
    assert target.read_text() == "old" and list(target.parent.iterdir()) == [target]


def test_new_relative_file_gets_default_permissions(target: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(target.parent)
    write_atomically("other.pt", write_new)
    assert Path("other.pt").read_text() == "new" and Path("other.pt").stat().st_mode == target.stat().st_mode


def test_links_are_preserved(target: Path) -> None:
    symbolic, hard = target.with_name("latest.pt"), target.with_name("copy.pt")
    symbolic.symlink_to(target.name)
    write_atomically(symbolic, lambda path: Path(path).write_text(Path(path).name))
    assert symbolic.is_symlink() and target.read_text() == "latest.pt"
    hard.hardlink_to(target)
    write_atomically(target, write_new)
    assert hard.read_text() == "new"


def test_open_file_sees_new_content(target: Path) -> None:
    with target.open() as file:
        write_atomically(target, write_new)
        assert file.read() == "new"


def test_device_and_missing_directory_are_passed_on(target: Path) -> None:
    os.mkfifo(target.with_name("pipe"))
    for path in (os.devnull, target.with_name("pipe"), target.parent / "missing/model.pt", f"{target.parent}/"):
        paths: list[object] = []
        write_atomically(path, paths.append)
        assert paths == [path]


def test_file_system_without_rename(target: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))

    monkeypatch.setattr(Path, "replace", refuse)
    write_atomically(target, write_new)
    assert target.read_text() == "new" and list(target.parent.iterdir()) == [target]
    assert "renaming failed" in features.describe_features_off()[0]


def test_next_incarnation_removes_leftover(target: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(env.PREFIX + "JOB_UID", "job")
    monkeypatch.setenv(env.INCARNATION, "2")
    monkeypatch.delattr(os, "O_TMPFILE", raising=False)
    names = [f".disttrain-{owner}-{'0' * 32}.tmp" for owner in ("job-1", "job-2", "other-1")]
    for name in names:
        target.with_name(name).touch()
    write_atomically(target, write_new)
    assert [target.with_name(name).exists() for name in names] == [False, True, True]
