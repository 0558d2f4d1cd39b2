"""`from_pretrained` loads the export of each strategy's checkpoint, and gets what one process would have trained."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("torch")
pytest.importorskip("peft")

import transformers
from peft import PeftModel

from disttrain.sdk.export import FolderSource, export_model
from disttrain_contract.env import CheckpointConfig, RunConfig
from disttrain_contract.strategy import strategy_from_json
from support.harness.gloo_ranks import Ranks
from support.scenarios.reference import assert_matches_reference
from support.tasks.hub_models import make_task

pytestmark = [pytest.mark.torch, pytest.mark.usefixtures("preloaded_transformers")]

SHARD, TENSOR, PIPELINE = {"shard": "full"}, {"tensor": 2}, {"stages": 2, "microbatches": 2}
CASES = {"lora-shard": SHARD, "lora-replicas": {}, "llama-pipeline": PIPELINE, "gpt2-tensor": TENSOR}


@pytest.mark.parametrize("case", CASES)
def test_export_matches_one_process(case: str, tmp_path: Path) -> None:
    name = case.partition("-")[0]
    run = RunConfig(
        entrypoint="support.tasks.hub_models:build", args=(f"--name={name}",),
        strategy=strategy_from_json({"parallelism": CASES[case]}), checkpoint=CheckpointConfig(every_steps=2),
    )  # fmt: skip
    with Ranks(tmp_path, run, 2, job_dir=tmp_path / "job") as ranks:
        assert ranks.wait_for_exit() == [0, 0], ranks.output()
    folder, task = export_model(FolderSource(tmp_path / "job"), tmp_path / "out").path, make_task(name)
    if name == "lora":
        base = transformers.AutoModelForCausalLM.from_pretrained(folder / "base")
        model: Any = PeftModel.from_pretrained(base, folder)
    else:
        model = type(task.model).from_pretrained(folder)
    assert_matches_reference(model.state_dict(), task)
