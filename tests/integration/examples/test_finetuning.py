"""The fine-tuning examples train their pretrained models, and their exports work as the READMEs show."""

from __future__ import annotations

import importlib
from collections.abc import Mapping
from pathlib import Path

import pytest
import yaml

pytest.importorskip("torch")

from transformers import pipeline

from disttrain.sdk.export import FolderSource, export_model
from disttrain_contract.env import CheckpointConfig, RunConfig
from disttrain_operator.parsing.observe_spec import parse_strategy
from support.harness.gloo_ranks import Ranks

pytestmark = pytest.mark.torch

EXAMPLES = Path(__file__).parents[3] / "examples"


@pytest.fixture(autouse=True)
def _examples_are_importable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(str(EXAMPLES))


def train_and_export(name: str, steps: int, folder: Path) -> tuple[Mapping[str, float], str]:
    """Run an example with the strategy of its job. Return its metrics and its exported folder."""
    spec = yaml.safe_load((EXAMPLES / name / "job.yaml").read_text())["spec"]
    importlib.import_module(f"{name}.task").build()  # The ranks would time out during a slow download.
    run = RunConfig(
        entrypoint=spec["entrypoint"], args=("--steps", str(steps)), strategy=parse_strategy(spec["strategy"]),
        checkpoint=CheckpointConfig(every_steps=steps),
    )  # fmt: skip
    with Ranks(folder, run, spec["workers"], job_dir=folder / "job") as ranks:
        assert ranks.wait_for_exit(timeout=400) == [0, 0], ranks.output()
        metrics = ranks.reports.progress.metrics
    return metrics, str(export_model(FolderSource(folder / "job"), folder / "out").path)


def test_gpt2_generates_text(tmp_path: Path) -> None:
    metrics, folder = train_and_export("finetune_gpt2", 1, tmp_path)
    assert metrics["evalLoss"] < 5, "random weights have a loss of 10.8"
    (result,) = pipeline("text-generation", folder)("The Queen of", max_new_tokens=5, do_sample=False)
    assert len(result["generated_text"].split()) > 3


def test_whisper_transcribes(tmp_path: Path) -> None:
    metrics, folder = train_and_export("finetune_whisper", 10, tmp_path)
    assert metrics["evalLoss"] < 3 and 0 < metrics["wer"] < 2
    audio, _ = importlib.import_module("finetune_whisper.task").make_utterances(range(1), per_voice=1)[0]
    assert pipeline("automatic-speech-recognition", folder)(audio.numpy(), max_new_tokens=10)["text"].strip()


@pytest.mark.parametrize(("hypothesis", "edits"), [("a b c", 0), ("", 3), ("a c", 1), ("x a b y", 2), ("c b a", 2)])
def test_word_errors(hypothesis: str, edits: int) -> None:
    assert importlib.import_module("finetune_whisper.task").count_edits(hypothesis.split(), ["a", "b", "c"]) == edits
