"""transformers and peft load what the export plan describes, and get the trained model."""

from __future__ import annotations

import copy
import json
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("torch")
pytest.importorskip("peft")

import peft
import torch
import transformers
from safetensors.torch import load_file, save
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

from disttrain.sdk.export import Exported, FolderSource, export_model
from disttrain_runtime.checkpoint.manifest import ParameterShape
from disttrain_runtime.errors import TaskError
from disttrain_runtime.serialization.structure import flatten_state
from disttrain_runtime.task.loop.export_plan import make_export_files, make_export_plan
from support.job_files import read_files, write_checkpoint
from support.tasks.hub_models import MODELS, WORDS, make_model, make_samples, make_task

pytestmark = [pytest.mark.torch, pytest.mark.slow]

LORA = {"r": 2, "target_modules": ["q_proj", "v_proj"]}


def train_and_export(model: nn.Module, folder: Path, processor: Any = None, **options: Any) -> Exported:
    """Make the plan, change all that training would change, and export a checkpoint of the result."""
    task = make_task("llama", model=model, processor=processor)
    static = {f"static-{name}": data for name, data in make_export_files(task).items()}
    statistics = [buffer for name, buffer in model.named_buffers() if name.endswith("running_mean")]
    for tensor in (*(p for p in model.parameters() if p.requires_grad), *statistics):
        tensor.data.add_(torch.randn_like(tensor), alpha=0.1)
    state = {name: tensor.clone() for name, tensor in model.state_dict().items()}
    structure, tensors = flatten_state({"model": state})[:2]
    shapes = tuple(ParameterShape(n, str(t.dtype).removeprefix("torch."), tuple(t.shape)) for n, t in state.items())
    files = {"structure.json": structure, "model.safetensors": save(tensors["model"])} | static
    write_checkpoint(folder / "job", 1, files, parameters=shapes)
    return export_model(FolderSource(folder / "job"), folder / "out", **options)


def assert_same_outputs(actual: nn.Module, expected: nn.Module, name: str) -> None:
    batch = torch.utils.data.default_collate(make_samples(name, 2))
    torch.testing.assert_close(actual.eval()(**batch).logits, expected.eval()(**batch).logits, rtol=0, atol=1e-6)


def load_from_disk(name: str, folder: Path) -> Any:
    """Return a model that has a name to be loaded by, as a pretrained one does."""
    model = make_model(name)
    model.save_pretrained(folder / "pretrained")
    return type(model).from_pretrained(str(folder / "pretrained"))


@pytest.mark.parametrize("name", sorted(MODELS.keys() - {"lora"}))
def test_folder_equals_that_of_save_pretrained(name: str, tmp_path: Path) -> None:
    model = make_model(name)
    folder = train_and_export(model, tmp_path).path
    model.save_pretrained(tmp_path / "expected")
    assert {path.name for path in folder.iterdir()} == {path.name for path in (tmp_path / "expected").iterdir()}
    assert (folder / "config.json").read_text() == (tmp_path / "expected/config.json").read_text()
    actual, expected = (load_file(path / "model.safetensors") for path in (folder, tmp_path / "expected"))
    torch.testing.assert_close(actual, expected, rtol=0, atol=0)
    assert_same_outputs(type(model).from_pretrained(folder), model, name)


@pytest.mark.parametrize("client", ["Task", "Task with LoRA", "Trainer"])
def test_model_with_wrapped_layers_loads(client: str, tmp_path: Path) -> None:
    model = base = load_from_disk("llama", tmp_path)
    if client == "Task with LoRA":
        model = peft.get_peft_model(base, peft.LoraConfig(**LORA))
    layer = base.model.layers[0]
    base.model.layers[0] = torch.compile(checkpoint_wrapper(layer), backend="eager")
    if client == "Trainer":
        model.save_pretrained(tmp_path / "saved", max_shard_size="4KB")
        write_checkpoint(tmp_path / "job", 1, read_files(tmp_path / "saved"), "Trainer")
        folder = export_model(FolderSource(tmp_path / "job"), tmp_path / "out").path
    else:
        folder = train_and_export(checkpoint_wrapper(model), tmp_path).path
    base.model.layers[0] = layer
    assert_same_outputs(type(base).from_pretrained(folder), model, "llama")


def test_fused_experts_and_bfloat16(tmp_path: Path) -> None:
    sizes = {"hidden_size": 16, "intermediate_size": 8, "num_attention_heads": 2, "num_key_value_heads": 2}
    config = transformers.MixtralConfig(vocab_size=WORDS, num_hidden_layers=1, num_local_experts=2, **sizes)
    model = transformers.MixtralForCausalLM(config).bfloat16()
    loaded = transformers.AutoModelForCausalLM.from_pretrained(train_and_export(model, tmp_path).path)
    torch.testing.assert_close(loaded.state_dict(), model.state_dict(), rtol=0, atol=0)


def test_model_in_a_wrapper(tmp_path: Path) -> None:
    model = make_model("llama")
    folder = train_and_export(nn.ModuleDict({"inner": model}), tmp_path / "thin").path
    assert_same_outputs(type(model).from_pretrained(folder), model, "llama")
    with_head = nn.ModuleDict({"inner": model, "head": nn.Linear(2, 2)})
    result = train_and_export(with_head, tmp_path / "head")
    assert result.files == ("model.safetensors",)
    torch.testing.assert_close(load_file(result.path / "model.safetensors"), dict(with_head.state_dict()))


@pytest.mark.parametrize("name", ["vit", "lora"])
def test_plan_needs_no_values(name: str) -> None:
    with torch.device("meta"):
        model = make_model(name)
    assert make_export_files(make_task(name, model=model)) == make_export_files(make_task(name)) != {}


def test_generation_settings_come_from_the_pretrained_folder(tmp_path: Path) -> None:
    (tmp_path / "generation_config.json").write_text('{"num_beams": 3}')
    plan = make_export_plan(make_task("whisper", pretrained=tmp_path))
    assert json.loads(plan.files["generation_config.json"])["num_beams"] == 3


def test_processor_is_saved(tmp_path: Path) -> None:
    processor = transformers.WhisperFeatureExtractor(chunk_length=3)
    folder = train_and_export(make_model("whisper"), tmp_path, processor).path
    assert transformers.AutoFeatureExtractor.from_pretrained(folder).chunk_length == 3
    with pytest.raises(TaskError, match="processor must have save_pretrained"):
        make_task("llama", processor="gpt2")


@pytest.mark.parametrize(
    ("name", "config"),
    [
        ("llama", peft.LoraConfig(**LORA, task_type="CAUSAL_LM", use_dora=True)),
        ("llama", peft.LoraConfig(r=2, target_modules=["embed_tokens", "q_proj"])),
        ("llama", peft.LoraConfig(**LORA, trainable_token_indices=list(range(40)))),
        ("llama", peft.PromptTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=2)),
        ("llama", peft.PrefixTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=2)),
        ("gpt2", peft.LoraConfig(r=2, fan_in_fan_out=True, bias="all")),
        ("t5", peft.IA3Config(task_type="SEQ_2_SEQ_LM")),
        ("vit", peft.LoraConfig(**LORA, modules_to_save=["classifier"])),
        ("resnet", peft.LoraConfig(r=2, target_modules=["convolution"])),
    ],
    ids=["dora", "embedding", "tokens", "prompt", "prefix", "bias", "ia3", "head", "batch-norm"],
)
def test_adapter_loads_onto_its_base(name: str, config: Any, tmp_path: Path) -> None:
    base = load_from_disk(name, tmp_path)
    original = copy.deepcopy(base)
    model = peft.get_peft_model(base, config)
    result = train_and_export(model, tmp_path, with_base=True)
    assert not result.warnings
    for target in (original, type(base).from_pretrained(result.path / "base")):
        assert_same_outputs(peft.PeftModel.from_pretrained(target, result.path), model, name)


@pytest.mark.parametrize("method", ["pissa", "olora"])
def test_adapter_that_rewrites_its_base_is_exported_with_it(method, tmp_path):
    base = load_from_disk("llama", tmp_path)
    model = peft.get_peft_model(base, peft.LoraConfig(**LORA, init_lora_weights=method))
    result = train_and_export(model, tmp_path)
    exported_base = type(base).from_pretrained(result.path / "base")
    assert_same_outputs(peft.PeftModel.from_pretrained(exported_base, result.path), model, "llama")


def test_adapter_has_resized_embeddings_and_unfrozen_parameters(tmp_path: Path) -> None:
    base = load_from_disk("llama", tmp_path)
    base.resize_token_embeddings(WORDS + 4, mean_resizing=False)
    model = peft.get_peft_model(base, peft.LoraConfig(**LORA, task_type="CAUSAL_LM"))
    base.model.norm.requires_grad_(True)
    result = train_and_export(model, tmp_path)
    assert result.files == ("adapter_config.json", "adapter_model.safetensors")
    fresh = type(base).from_pretrained(tmp_path / "pretrained")
    fresh.resize_token_embeddings(WORDS + 4, mean_resizing=False)
    assert_same_outputs(peft.PeftModel.from_pretrained(fresh, result.path), model, "llama")


def test_adapter_added_by_transformers(tmp_path: Path) -> None:
    model = load_from_disk("llama", tmp_path)
    model.add_adapter(peft.LoraConfig(**LORA, task_type="CAUSAL_LM"), "named")
    folder = train_and_export(model, tmp_path).path
    assert all("lora_" in name for name in load_file(folder / "adapter_model.safetensors"))
    assert_same_outputs(transformers.AutoModelForCausalLM.from_pretrained(folder), model, "llama")


def test_computed_adapter_falls_back_to_the_state_dict(tmp_path: Path) -> None:
    config = peft.PromptEncoderConfig(task_type="CAUSAL_LM", num_virtual_tokens=2, encoder_hidden_size=4)
    model = peft.get_peft_model(make_model("llama"), config)
    result = train_and_export(model, tmp_path)
    assert "load_state_dict" in result.warnings[0]
    assert load_file(result.path / "model.safetensors").keys() == model.state_dict().keys()


@pytest.mark.parametrize("name", ["llama", "lora"])
def test_compiled_model_has_same_plan(name: str) -> None:
    compiled = make_task(name, model=torch.compile(make_model(name)))
    assert make_export_files(compiled) == make_export_files(make_task(name))


@pytest.mark.parametrize(("weights", "is_named"), [("config", True), ("other", False), (None, False)])
def test_adapter_names_only_base_with_same_weights(tmp_path: Path, weights: str | None, *, is_named: bool) -> None:
    make_model("llama").config.save_pretrained(tmp_path / "config")
    with torch.device("meta"):
        config = transformers.AutoConfig.from_pretrained(str(tmp_path / "config"))
        model = peft.get_peft_model(transformers.AutoModelForCausalLM.from_config(config), peft.LoraConfig(**LORA))
    plan = make_export_plan(make_task("llama", model=model, pretrained=weights and tmp_path / weights))
    name = json.loads(plan.files["adapter_config.json"])["base_model_name_or_path"]
    assert (name, plan.needs_base) == ((str(tmp_path / "config"), False) if is_named else (None, True))
