"""Pipelines of models that are not a plain chain of layers. Each launch trains many cases."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("torch")

import torch

from disttrain_contract.checkpoint_files import StoredCheckpoint
from disttrain_contract.strategy import Synchronization
from support.harness.gloo_group import run_on_shared_ranks
from support.scenarios.jobs import (
    SNAPSHOT_JOB,
    assert_bitwise_equal,
    kill_and_recover,
    list_restores,
    run_job,
    start_paused,
    with_pipeline,
)
from support.scenarios.pipelines import PipelineCase, find_problems, make_config, train_with_seeds
from support.scenarios.strategies import run_each
from support.tasks import pipelines

pytestmark = [pytest.mark.torch, pytest.mark.usefixtures("preloaded_transformers")]

DILOCO = Synchronization(method="diLoCo", every_steps=2)


def plain(name: str, *split: str, **fields: Any) -> PipelineCase:
    return PipelineCase(partial(pipelines.build, name), make_config(*split, **fields))


def check_cases(world: int, trained: Mapping[str, PipelineCase], refused: Mapping[str, PipelineCase]) -> None:
    """Assert that some cases match a plain loop, and that all ranks refuse the others with the name in the message."""
    for results in run_on_shared_ranks(world, run_each, {**refused, **trained}, find_problems):
        assert {name: results[name] for name in trained if results[name]} == {}
        for message in refused:
            assert len(results[message]) == 1 and results[message][0].startswith("refused: "), message
            assert message in results[message][0]


def test_models_with_own_forward_match_plain_loop() -> None:
    trained = {
        "parameters outside layers": plain("decoder", "blocks.2", microbatches=3, max_grad_norm=0.1),
        "skip connection": plain("skip", "stages.1.1"),
        "tied chain": plain("tied chain", "1", max_grad_norm=0.1),
    }
    check_cases(2, trained, {"other outputs if it is split before 'blocks.1'": plain("side channel")})


def test_all_schedules_match_plain_loop() -> None:
    trained = {
        f"{name} {schedule}": plain(name, schedule=schedule)
        for name in ("decoder", "skip", "tied chain")
        for schedule in ("gpipe", "interleaved1f1b", "zeroBubble")
    }
    trained["checkpointing"] = plain("tied chain", "3", activation_checkpointing=True)
    refused = {
        "updates the buffer 'mean'": plain("centered"),
        "skips 'blocks.0' at random": plain("layer drop"),
        "let their copies drift apart": plain("tied chain", synchronization=DILOCO),
    }
    check_cases(2, trained, refused)


def test_dropout_does_not_depend_on_split() -> None:
    cases = {name: plain("dropout", name) for name in ("blocks.1", "blocks.3")}
    weights, _ = run_on_shared_ranks(2, run_each, cases, train_with_seeds)
    for name, values in weights["blocks.1"].items():
        assert torch.allclose(torch.tensor(values), torch.tensor(weights["blocks.3"][name]), atol=1e-6), name


def test_hub_models_match_plain_loop() -> None:
    from support.tasks import hub_pipelines as hub

    def case(name: str, *split: str, **fields: Any) -> PipelineCase:
        return PipelineCase(partial(hub.build, name), make_config(*split, **fields))

    trained = {
        "llama": case("llama", "model.layers.1", max_grad_norm=0.1),
        "llama, pairs": PipelineCase(hub.build_pairs, make_config()),
        "llama, zero bubble": case("llama", schedule="zeroBubble"),
        "llama, more microbatches than samples": case("llama", microbatches=4, activation_checkpointing=True),
        "llama, changing shapes": PipelineCase(hub.build_unpadded, make_config()),
        "llama, own checkpointing": PipelineCase(hub.build_checkpointed, make_config("model.layers.1")),
        "gpt2, before the blocks": case("gpt2", "transformer.h"),
        "gpt2, interleaved": case("gpt2", schedule="interleaved1f1b"),
        "vit": case("vit"),
        "t5": case("t5", "decoder.block.1"),
        "whisper": case("whisper", "model.decoder"),
        "lora, frozen first stage": case("lora", "base_model.model.model.layers.0"),
        "resnet": PipelineCase(hub.build_resnet, make_config("resnet.encoder.stages.1.layers.0.activation"), 2),
    }
    hidden_states = partial(hub.build, "llama", output_hidden_states=True)
    refused = {
        "output_hidden_states": PipelineCase(hidden_states, make_config("model.layers.1")),
        "layerdrop=0": PipelineCase(partial(hub.build, "whisper", decoder_layerdrop=0.1), make_config()),
    }
    check_cases(2, trained, refused)


def test_other_families_match_plain_loop() -> None:
    from support.tasks.hub_pipelines import build_family

    grouped = {"num_key_value_heads": 2, "head_dim": 8}
    families: dict[str, dict[str, Any]] = {
        "qwen3": grouped,
        "gemma2": {**grouped, "sliding_window": 4},
        "mixtral": {**grouped, "num_local_experts": 4},
        "gpt_neox": {},
        "opt": {"ffn_dim": 64, "word_embed_proj_dim": 16, "dropout": 0.0},
        "bloom": {},
    }
    cases = {name: PipelineCase(partial(build_family, name, **more), make_config()) for name, more in families.items()}
    check_cases(2, cases, {})


def test_tied_embeddings_combine_with_other_parallelism() -> None:
    from support.tasks.hub_pipelines import build

    llama = partial(build, "llama")
    trained = {
        "replicas": PipelineCase(llama, make_config("model.layers.1")),
        "four stages": PipelineCase(partial(build, "t5"), make_config(stages=4, microbatches=4)),
        "shard": PipelineCase(llama, make_config("model.layers.1", shard="full", max_grad_norm=0.1)),
        "tensor": PipelineCase(llama, make_config("model.layers.1", tensor=2)),
    }
    refused = {
        "cannot both shard it": PipelineCase(llama, make_config(shard="full", schedule="zeroBubble")),
        "outside the layers": plain("decoder", shard="full"),
    }
    check_cases(4, trained, refused)


@pytest.mark.parametrize(
    ("from_memory", "restore"), [(True, (6, "memory")), (False, (5, "volume"))], ids=["memory", "volume"]
)
def test_tied_weights_recover_bitwise(tmp_path: Path, from_memory: bool, restore: tuple[int, str]) -> None:
    job = replace(
        SNAPSHOT_JOB, entrypoint="support.tasks.hub_pipelines:build_job", args=(), recovers_from_memory=from_memory
    )
    config = with_pipeline(job, microbatches=2, split=("transformer.h.1",))
    ranks, gate = start_paused(tmp_path, config, 2, 7 * 2, snapshot_steps=3)
    kill_and_recover(ranks, gate, 1)
    assert list_restores(ranks)[1] == restore
    run_job(tmp_path, "baseline", config, 2)
    assert_bitwise_equal(tmp_path)
    tensors = StoredCheckpoint.open(tmp_path / "job" / "checkpoints" / "step-00000012").list_tensors()
    assert tensors["lm_head.weight"].tied_to == "transformer.wte.weight"
