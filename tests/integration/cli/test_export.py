"""Tests `export` on folders and with the real program of the short-lived pod."""

from __future__ import annotations

import json
import os
import pickle
import shutil
import subprocess
import sys
import tracemalloc
from collections.abc import Iterator
from pathlib import Path

import pytest

from disttrain.sdk import Client
from disttrain.sdk.export import FolderSource, export_model
from disttrain_contract.export import TRAINER_PLAN_FILE, ExportPlan
from disttrain_contract.loop_shards import SHARD_INDEX, SHARD_WEIGHTS, ShardIndex, ShardTensor
from disttrain_runtime.checkpoint.manifest import ParameterShape
from support.api_objects import job
from support.cli import Cli
from support.fakes.api import JOBS, FakeApi
from support.fakes.volume_pods import VolumePods
from support.job_files import read_files, write_checkpoint, write_files

np = pytest.importorskip("numpy")
safetensors = pytest.importorskip("safetensors.numpy")

ADAPTER = ExportPlan(
    files={"adapter_config.json": b"{}", "base/config.json": b"{}"},
    weights={"adapter_model.safetensors": {"lora": "w"}, "base/model.safetensors": {"weight": "frozen"}},
)


def write_task_checkpoint(job_dir: Path, step: int, plan: ExportPlan | None = None, extra: int = 0) -> Path:
    """Write the tensors `w`, which is filled with the step, and `frozen`, and `extra` more of 1 MiB each."""
    trained = {"w": np.full(3, step, np.float32)} | {f"e{i}": np.zeros(2**18, np.float32) for i in range(extra)}
    frozen = {"frozen": np.ones(2, np.float32)}
    structure = {"model": {"dict": [[name, {"tensor": name}] for name in trained | frozen]}}
    files = {
        "structure.json": json.dumps(structure).encode(),
        "digests-model.json": b'{"frozen": ""}',
        "model.safetensors": safetensors.save(trained),
        "frozen-model.safetensors": safetensors.save(frozen),
        "optimizer.safetensors": b"moments",
    } | ({"static-export.zip": plan.encode()} if plan else {})
    shapes = tuple(ParameterShape(name, "float32", value.shape) for name, value in (trained | frozen).items())
    return write_checkpoint(job_dir, step, files, parameters=shapes)


def load(path: Path) -> dict[str, list[float]]:
    return {name: value.tolist() for name, value in safetensors.load_file(path).items()}


@pytest.fixture
def pods(api: FakeApi, tmp_path: Path) -> Iterator[VolumePods]:
    kubelet = VolumePods(api, tmp_path / "claims")
    yield kubelet
    assert not kubelet.list_remaining()


@pytest.fixture
def job_dir(pods: VolumePods, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The folder of job mnist on its claim. The working directory is empty."""
    pods.api.put(JOBS, job(checkpoint={"volume": {"claimName": "team"}}))
    (tmp_path / "cwd").mkdir()
    monkeypatch.chdir(tmp_path / "cwd")
    directory = pods.add_claim("team") / "mnist"
    directory.mkdir()
    return directory


def test_adapter_is_exported_without_downloading_its_base(cli: Cli, job_dir: Path, pods: VolumePods) -> None:
    write_task_checkpoint(job_dir, 10, ADAPTER)
    write_task_checkpoint(job_dir, 20, ADAPTER)
    received = bytearray()
    pods.from_pod = lambda data, before: received.extend(data) or data
    done = cli("export", "mnist", "out")
    assert done.code == 0 and "exported step 20" in done.out and "PeftModel" in done.out
    assert read_files(Path("out")).keys() == {"adapter_config.json", "adapter_model.safetensors"}
    assert load(Path("out/adapter_model.safetensors")) == {"lora": [20.0] * 3}
    assert b"moments" not in received and np.ones(2, np.float32).tobytes() not in received

    result = Client().export("mnist", "both", step=10, with_base=True)
    assert load(result.path / "adapter_model.safetensors") == {"lora": [10.0] * 3}
    assert load(result.path / "base/model.safetensors") == {"weight": [1.0, 1.0]}


def test_checkpoint_that_the_job_deletes_is_replaced_by_the_next(cli: Cli, job_dir: Path, pods: VolumePods) -> None:
    old = write_task_checkpoint(job_dir, 10)

    def rotate(data: bytes, before: int) -> bytes:
        if b'"method": "release"' in data and old.exists():
            write_task_checkpoint(job_dir, 20)
            shutil.rmtree(old)
        return data

    pods.to_pod = rotate
    assert "exported step 20" in cli("export", "mnist", "out").out
    assert load(Path("out/model.safetensors"))["w"] == [20.0] * 3


def test_local_runs_and_folders(cli: Cli, job_dir: Path) -> None:
    run = Path("disttrain-runs/train-20300101-120000")
    write_files(run, {".disttrain/job.json": b"{}"})
    shutil.copytree(write_task_checkpoint(run, 10), "copy")
    sources = (["--local", "train"], [run.name], [str(run)], [f"{run}/checkpoints"], ["copy"])
    for number, source in enumerate(sources):
        done = cli("export", *source, f"out{number}")
        assert done.code == 0 and "load_model" in done.out, done.err
        assert load(Path(f"out{number}/model.safetensors")) == {"w": [10.0] * 3, "frozen": [1.0, 1.0]}
    assert "it has step 10" in cli("export", str(run), "other", "--step", "5").err
    assert "is not empty" in cli("export", str(run), "out0").err
    assert "--step" in cli("export", "mnist:@latest", "other").err
    assert not Path("other").exists()


def test_unknown_job_points_to_its_local_run(cli: Cli, job_dir: Path) -> None:
    write_files(Path("disttrain-runs/train-20300101-120000"), {".disttrain/job.json": b"{}"})
    assert "add --local" in cli("export", "train", "out").err


@pytest.mark.parametrize(
    "file", ["model.safetensors", "frozen-model.safetensors", "static-export.zip", "manifest.json"]
)
def test_damaged_checkpoint_leaves_nothing(cli: Cli, job_dir: Path, file: str) -> None:
    write_task_checkpoint(job_dir, 10)
    path = write_task_checkpoint(job_dir, 20, ADAPTER) / file
    path.write_bytes(path.read_bytes()[:-1] + b"x")
    refused = cli("export", str(job_dir), "out", "--with-base")
    assert refused.code == 2 and "is damaged" in refused.err and "step 10" in refused.err
    assert not Path("out").exists()


def test_plan_cannot_write_outside_the_destination(cli: Cli, job_dir: Path) -> None:
    write_task_checkpoint(job_dir, 10, ExportPlan(files={"../escaped": b""}))
    assert "name cannot be used" in cli("export", str(job_dir), "out").err
    assert not list(Path().iterdir())


def test_trainer_lightning_and_other_scripts(cli: Cli, job_dir: Path) -> None:
    assert "saves its model itself" in cli("export", str(job_dir), "out").err
    model = {"config.json": b"{}", "model.safetensors": b"weights", "tokenizer.json": b"{}"}
    state = dict.fromkeys(
        ("optimizer.pt", "rng_state_1.pth", "trainer_state.json", "call.json", "disttrain_state"), b"state"
    )
    write_checkpoint(job_dir, 10, model | state, "Trainer")
    assert cli("export", "mnist", "out").code == 0
    assert read_files(Path("out")) == model
    write_checkpoint(job_dir, 20, {"pytorch_model_fsdp_0/__0_0.distcp": b""} | state, "Trainer")
    assert "shards of FSDP" in cli("export", str(job_dir), "other").err
    write_checkpoint(job_dir, 30, {"last.ckpt": b""}, "Lightning")
    assert "disttrain cp mnist:/checkpoints/call-0001/step-00000030" in cli("export", "mnist", "other").err
    assert not Path("other").exists()


def test_loop_exports_only_its_model(cli: Cli, job_dir: Path) -> None:
    write_checkpoint(job_dir, 10, {"model.safetensors": b"weights", "position.json": b"{}"}, "Loop")
    assert cli("export", "mnist", "out").code == 0
    assert read_files(Path("out")) == {"model.safetensors": b"weights"}
    write_checkpoint(job_dir, 20, {"position.json": b"{}"}, "Loop")
    assert "neither model.safetensors nor shards" in cli("export", str(job_dir), "other").err


@pytest.mark.parametrize(
    ("ranks", "expected"),
    [
        pytest.param([([1, 2], {}), ([1, 2], {})], {"w": [1, 2]}, id="replicas"),
        pytest.param([([1], {}), ([2], {"offsets": (1,)}), ([], {"offsets": (2,)})], {"w": [1, 2]}, id="shards"),
        pytest.param([([1, 2], {"is_buffer": True}), ([3, 4], {"is_buffer": True})], {"w": [1, 2]}, id="statistics"),
        pytest.param(
            [([1, 2], {"stage": 0}), ([1, 2], {"stage": 1})], {"stages.0.w": [1, 2], "stages.1.w": [1, 2]}, id="stages"
        ),
        pytest.param([([1, 2], {}), ([3, 4], {})], "different values of w", id="experts"),
        pytest.param([([1, 2], {}), ([3], {"shape": (1,)})], "different shapes", id="uneven experts"),
        pytest.param([([1], {})], "do not tile", id="missing shard"),
    ],
)
def test_loop_shards_are_joined_or_refused(cli: Cli, job_dir: Path, ranks: list, expected: dict | str) -> None:
    files = {}
    for rank, (values, fields) in enumerate(ranks):
        tensor = ShardTensor(key="model.w", name="w", dtype="float32", **{"shape": (2,), "offsets": (0,)} | fields)
        files[SHARD_INDEX.format(rank)] = ShardIndex(tensors=(tensor,)).encode()
        files[SHARD_WEIGHTS.format(rank)] = safetensors.save({"model.w": np.array(values, np.float32)})
    write_checkpoint(job_dir, 10, files, "Loop")
    result = cli("export", "mnist", "out")
    if isinstance(expected, str):
        assert expected in result.err
        assert not Path("out/model.safetensors").exists()
    else:
        assert load(Path("out/model.safetensors")) == expected


def write_sharded_checkpoint(job_dir: Path, shard: str = "pytorch_model_fsdp_0/.metadata") -> Path:
    """Write a checkpoint whose shard is a pickled list. A converter that has read it complains about that type."""
    plan = ExportPlan(weights={"model.safetensors": {}})
    return write_checkpoint(job_dir, 10, {shard: pickle.dumps([]), TRAINER_PLAN_FILE: plan.encode()}, "Trainer")


@pytest.mark.torch
@pytest.mark.parametrize(
    ("is_terminal", "answer", "is_read"),
    [(False, "y", False), (True, "", False), (True, "y", True)],
)
def test_unpickling_needs_consent(
    cli: Cli, job_dir: Path, monkeypatch: pytest.MonkeyPatch, is_terminal: bool, answer: str, is_read: bool
) -> None:
    write_sharded_checkpoint(job_dir)
    writer, reader = os.openpty() if is_terminal else reversed(os.pipe())
    with os.fdopen(writer, "w") as keyboard, os.fdopen(reader) as stdin:
        print(answer, file=keyboard, flush=True)
        monkeypatch.setattr(sys, "stdin", stdin)
        result = cli("export", "mnist", "out")
    assert result.code != 0
    assert ("Do you trust" in result.err) == is_terminal
    assert ("'list' object" in result.err) == is_read
    assert ("--allow-pickle" in result.err) != is_read
    assert any(Path("out").rglob(".metadata")) == is_read


@pytest.mark.torch
def test_damaged_shard_is_not_unpickled(cli: Cli, job_dir: Path) -> None:
    (write_sharded_checkpoint(job_dir) / "pytorch_model_fsdp_0/.metadata").write_bytes(pickle.dumps({}))
    assert ".metadata does not match its digest" in cli("export", str(job_dir), "out", "--allow-pickle").err


def test_missing_converter_is_named(cli: Cli, job_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_sharded_checkpoint(job_dir, "global_step10/zero_pp_rank_0_mp_rank_00_model_states.pt")
    monkeypatch.setitem(sys.modules, "deepspeed", None)
    assert "deepspeed on this machine" in cli("export", str(job_dir), "out", "--allow-pickle").err


def test_empty_adapter_is_refused(cli: Cli, job_dir: Path) -> None:
    files = {
        "adapter_model.safetensors": safetensors.save({}, metadata={"format": "pt"}),
        "global_step10/zero_pp_rank_0_mp_rank_00_model_states.pt": b"",
        TRAINER_PLAN_FILE: ExportPlan(warnings=["the reason"]).encode(),
    }
    write_checkpoint(job_dir, 10, files, "Trainer")
    assert "cannot be joined (the reason)" in cli("export", str(job_dir), "out").err


def test_memory_does_not_grow_with_the_model(tmp_path: Path) -> None:
    write_task_checkpoint(tmp_path / "job", 1, extra=40)
    tracemalloc.start()
    try:
        result = export_model(FolderSource(tmp_path / "job"), tmp_path / "out")
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak < result.size / 4


def test_client_needs_no_tensor_library(tmp_path: Path) -> None:
    write_task_checkpoint(tmp_path / "job", 1, ADAPTER)
    block = "import sys; sys.modules.update(dict.fromkeys(('torch', 'numpy', 'safetensors')))"
    code = f"{block}; from disttrain.cli.entry_point import main; main()"
    subprocess.run([sys.executable, "-c", code, "export", str(tmp_path / "job"), str(tmp_path / "out")], check=True)
    assert load(tmp_path / "out/adapter_model.safetensors") == {"lora": [1.0] * 3}
