"""Tests downloads, with the real transport and the real program of the pod."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from disttrain.sdk import BadInput, Client, DigestMismatch, NoSuchFile, VolumeError
from disttrain.sdk.volume.destination import check_name, choose_target
from support.fakes.volume_pods import Filter, VolumePods
from support.job_files import read_files, write_checkpoint, write_files

MIB = 1024 * 1024
WEIGHTS = os.urandom(4 * MIB)


def once_after(count: int, action: Callable[[], object]) -> Filter:
    """Return a filter that calls `action` once, after `count` bytes. If that returns "cut", the connection drops."""
    pending = [action]

    def apply(data: bytes, before: int) -> bytes | None:
        return None if before > count and pending and pending.pop()() == "cut" else data

    return apply


def interrupt_after(count: int) -> Callable[[int, int], None]:
    def on_progress(done: int, total: int) -> None:
        if done >= count:
            raise KeyboardInterrupt

    return on_progress


def test_directory_is_copied_and_repeating_sends_nothing(client: Client, job_dir: Path, tmp_path: Path) -> None:
    files = {"model.bin": WEIGHTS, "sub/config é.json": b"{}", "empty": b"", "run.sh": b"true"}
    write_files(job_dir / "work/out/model", files | {".disttrain-uid-1-0.tmp": b"draft"})
    (job_dir / "work/out/model/run.sh").chmod(0o700)
    dest = tmp_path / "new/model"
    with client.open_files("mnist") as opened:
        first, second = opened.download("out/model", dest), opened.download("./out/model/", dest)
        single = opened.download("/checkpoints/mnist/work/out/model/model.bin", tmp_path)
    assert read_files(dest) == files and (dest / "run.sh").stat().st_mode & 0o777 == 0o700
    assert (first.transferred, second.transferred, second.files) == (first.size, 0, 4)
    assert single.path == tmp_path / "model.bin" and single.path.read_bytes() == WEIGHTS


def test_interrupted_download_keeps_old_files_and_continues(client: Client, job_dir: Path, tmp_path: Path) -> None:
    new, old = {"a.json": b"new", "model.bin": WEIGHTS}, {"a.json": b"old", "model.bin": b"good", "mine": b"x"}
    write_files(job_dir / "work/out", new)
    write_files(tmp_path / "out", old)
    with client.open_files("mnist") as files, pytest.raises(KeyboardInterrupt):
        files.download("out", tmp_path / "out", on_progress=interrupt_after(2 * MIB))
    assert read_files(tmp_path / "out").items() >= old.items()
    assert client.download("mnist", "out", tmp_path / "out").transferred == 2 * MIB
    assert read_files(tmp_path / "out") == old | new


def test_partial_file_of_other_contents_is_not_continued(client: Client, job_dir: Path, tmp_path: Path) -> None:
    write_files(job_dir / "work", {"model.bin": WEIGHTS})
    with client.open_files("mnist") as files:
        with pytest.raises(KeyboardInterrupt):
            files.download("model.bin", tmp_path / "out/m.bin", on_progress=interrupt_after(MIB))
        assert not (tmp_path / "out/m.bin").exists()
        write_files(job_dir / "work", {"model.bin": WEIGHTS[::-1]})
        files.download("model.bin", tmp_path / "out/m.bin")
    assert read_files(tmp_path / "out") == {"m.bin": WEIGHTS[::-1]}


def test_lost_connections_are_continued(client: Client, pods: VolumePods, job_dir: Path, tmp_path: Path) -> None:
    write_files(job_dir / "work", {"model.bin": WEIGHTS})
    pods.from_pod = lambda data, before: None if before > 1.5 * MIB else data
    result = client.download("mnist", "model.bin", tmp_path / "m.bin")
    assert result.path.read_bytes() == WEIGHTS and result.transferred == len(WEIGHTS) and len(pods.created) == 4


def test_damage_on_the_way_is_detected(client: Client, pods: VolumePods, job_dir: Path, tmp_path: Path) -> None:
    write_files(job_dir / "work", {"model.bin": b"a" * MIB})
    write_files(tmp_path / "out", {"model.bin": b"good"})
    pods.from_pod = lambda data, before: data.replace(b"a" * 100, b"b" * 100, 1)
    with pytest.raises(DigestMismatch, match="changed on its way"):
        client.download("mnist", "model.bin", tmp_path / "out")
    assert read_files(tmp_path / "out") == {"model.bin": b"good"}


def test_checkpoints_are_compared_with_manifest(client: Client, job_dir: Path, tmp_path: Path) -> None:
    directory = write_checkpoint(job_dir, 10, {"model.safetensors": b"weights", "sub/state.pt": b"s"}, "Trainer")
    step, dest = f"checkpoints/call-0001/{directory.name}", tmp_path / "out"
    with client.open_files("mnist") as files:
        assert files.download("@latest", tmp_path / "good").in_manifest == 2
        assert files.download("@latest/sub/state.pt", tmp_path / "state.pt").in_manifest == 1
        (directory / "model.safetensors").write_bytes(b"wEights")
        for path in (step, "/checkpoints", f"{step}/model.safetensors"):
            with pytest.raises(DigestMismatch, match="model.safetensors does not match its digest"):
                files.download(path, dest / str(len(path)))
        (directory / "model.safetensors").unlink()
        with pytest.raises(DigestMismatch, match="model.safetensors is missing"):
            files.download(step, dest)
    assert not [name for name in read_files(dest) if ".disttrain-partial" not in name]


def test_checkpoint_that_is_pruned_during_the_copy_arrives(
    client: Client, pods: VolumePods, job_dir: Path, tmp_path: Path
) -> None:
    directory = write_checkpoint(job_dir, 10, {"model.safetensors": WEIGHTS, "optimizer.safetensors": WEIGHTS[:99]})
    expected = read_files(directory)
    pods.from_pod = once_after(MIB, lambda: shutil.rmtree(directory))
    client.download("mnist", "/checkpoints/step-00000010", tmp_path / "out")
    assert not directory.exists() and read_files(tmp_path / "out") == expected


@pytest.mark.parametrize("path", ["@latest", "/checkpoints/step-00000010"])
def test_checkpoint_that_is_lost_with_the_connection(
    client: Client, pods: VolumePods, job_dir: Path, tmp_path: Path, path: str
) -> None:
    directory = write_checkpoint(job_dir, 10, {"model.safetensors": WEIGHTS})

    def replace_checkpoint() -> str:
        write_checkpoint(job_dir, 20, {"model.safetensors": b"newer"})
        shutil.rmtree(directory)
        return "cut"

    pods.from_pod = once_after(2 * MIB, replace_checkpoint)
    if path == "@latest":
        client.download("mnist", path, tmp_path / "out")
        assert read_files(tmp_path / "out") == read_files(job_dir / "checkpoints/step-00000020")
    else:
        with pytest.raises(VolumeError, match="changed or deleted") as error:
            client.download("mnist", path, tmp_path / "out")
        assert "mnist:@latest" in error.value.hint and not (tmp_path / "out/model.safetensors").exists()


def test_file_that_is_rewritten_is_copied_again_and_a_log_may_grow(
    client: Client, pods: VolumePods, job_dir: Path, tmp_path: Path
) -> None:
    write_files(job_dir / "work", {"a.bin": WEIGHTS, "train.log": WEIGHTS})
    pods.from_pod = once_after(MIB, lambda: write_files(job_dir / "work", {"a.bin": WEIGHTS[::-1]}))
    assert client.download("mnist", "a.bin", tmp_path / "a.bin").path.read_bytes() == WEIGHTS[::-1]
    with (job_dir / "work/train.log").open("ab", buffering=0) as log:
        pods.from_pod = lambda data, before: data if log.write(b"line\n") else None
        copy = client.download("mnist", "train.log", tmp_path / "train.log").path.read_bytes()
    assert copy.startswith(WEIGHTS) and (job_dir / "work/train.log").read_bytes().startswith(copy)


def test_links_never_lead_out_of_the_volume_or_the_destination(client: Client, job_dir: Path, tmp_path: Path) -> None:
    write_files(tmp_path / "outside", {"secret": b"secret"})
    write_files(job_dir / "work", {"blob": b"data", "out/sub/file": b"x"})
    for name, target in {"last": "../blob", "leak": tmp_path / "outside", "loop": ".", "broken": "nothing"}.items():
        (job_dir / "work/out" / name).symlink_to(target)
    os.mkfifo(job_dir / "work/out/pipe")
    (tmp_path / "linked").mkdir()
    (tmp_path / "linked/sub").symlink_to(tmp_path / "outside")
    with client.open_files("mnist") as files:
        result = files.download("out", tmp_path / "out")
        with pytest.raises(BadInput, match="sub is a symbolic link"):
            files.download("out", tmp_path / "linked")
        with pytest.raises(VolumeError, match="leads out of the volume"):
            files.download("out/leak/secret", tmp_path / "leak")
        with pytest.raises(NoSuchFile):
            files.download("../../../outside", tmp_path / "leak")
    assert read_files(tmp_path / "out") == {"last": b"data", "sub/file": b"x"}
    assert [warning.split()[0] for warning in result.warnings] == ["broken", "leak", "loop", "pipe"]
    assert read_files(tmp_path / "outside") == {"secret": b"secret"}


def test_names_from_a_hostile_pod_are_refused(client: Client, pods: VolumePods, job_dir: Path, tmp_path: Path) -> None:
    write_files(job_dir / "work/out", {"innocent": b"x"})
    pods.from_pod = lambda data, before: data.replace(b'"innocent"', b'"../evil"')
    with pytest.raises(VolumeError, match="cannot be used"):
        client.download("mnist", "out", tmp_path / "a/out")
    assert not read_files(tmp_path / "a")
    for name in ("/etc/passwd", "a/../../b", "", "a\0", ".disttrain-partial/x"):
        with pytest.raises(VolumeError):
            check_name(name)


@pytest.mark.parametrize(
    ("dest", "is_directory", "expected"),
    [
        ("new", True, "new"), ("old", True, "old"), ("old/", True, "old/model"), (".", True, "model"),
        ("model/", True, "model"), ("new", False, "new"), ("old", False, "old/model"), ("new/", False, "new/model"),
    ],
)  # fmt: skip
def test_target(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, dest: str, is_directory: bool, expected: str) -> None:
    (tmp_path / "old").mkdir()
    monkeypatch.chdir(tmp_path)
    assert choose_target(dest, "model", is_directory=is_directory) == tmp_path / expected
