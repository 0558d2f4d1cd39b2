"""Adds the files that `disttrain export` needs to the checkpoints of a Trainer that uses FSDP or DeepSpeed.

Rank zero only.

Nothing here communicates, so the model's `state_dict` is not called. A model that cannot be exported fails no save.
"""

from __future__ import annotations

import logging
import shutil
from contextlib import suppress
from pathlib import Path
from typing import Any

from disttrain_contract.export import (
    ADAPTER_WEIGHTS,
    JOINED_WEIGHTS,
    MODEL_WEIGHTS,
    TRAINER_PLAN_FILE,
    ExportPlan,
    find_shards,
    remove_wrapper_names,
)
from disttrain_runtime.checkpoint.join_shards import join_shards
from disttrain_runtime.serialization import hub_files
from disttrain_runtime.system.memory import find_memory_cgroup, read_memory_limits
from disttrain_runtime.torch_compat.modules import FLAT_PARAMETER_SUFFIX, FSDP1_MODULE, get_non_persistent_names

logger = logging.getLogger(__name__)

MAX_JOINED_PARAMETERS = 250_000_000
"""Limits the time for which the other ranks wait, and the size of the additional file (1 GB)."""


class ShardedExport:
    """Prepares the export of the checkpoints of one call of `Trainer.train`."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._plan: ExportPlan | None = None

    def write_plan(self, draft: Path) -> None:
        """Add the configuration, the tokenizer and the names of the weights, which FSDP's shards come without."""
        if self._plan is None:
            try:
                self._plan = _make_plan(self._trainer)
            except Exception as error:  # The model's class and its libraries may raise anything.
                self._plan = ExportPlan(warnings=[str(error)])
        (draft / TRAINER_PLAN_FILE).write_bytes(self._plan.encode())

    def add_joined_weights(self, draft: Path) -> None:
        """Join the shards of a small model, so that the user's machine need not unpickle them."""
        if self._plan is None or not self._plan.weights:
            return
        is_adapter = ADAPTER_WEIGHTS in self._plan.weights
        parameters = [p for p in self._trainer.model.parameters() if p.requires_grad or not is_adapter]
        count = sum(getattr(parameter, "ds_numel", parameter.numel()) for parameter in parameters)
        if hasattr(self._trainer.model_wrapped, FSDP1_MODULE):  # FSDP1 shows only this rank's part.
            count *= self._trainer.args.world_size
        try:
            shards = find_shards({p.relative_to(draft).as_posix(): p.stat().st_size for p in draft.rglob("*")})
            has_room = shutil.disk_usage(draft).free > 10 * 4 * count  # The script may yet save its own files.
            # The converter holds the shards, which may include the optimizer's, beside the result.
            has_room &= all(
                limit.size - limit.used > 6 * 4 * count for limit in read_memory_limits(find_memory_cgroup())
            )
            if shards is not None and count <= MAX_JOINED_PARAMETERS and has_room:
                join_shards(draft / shards, draft / JOINED_WEIGHTS)
        except Exception as error:  # Without a volume, for example, the shards of other pods are not here.
            logger.info("the shards were not joined, so disttrain export will need --allow-pickle: %s", error)
            with suppress(FileNotFoundError):
                (draft / JOINED_WEIGHTS).unlink()


def _make_plan(trainer: Any) -> ExportPlan:
    model = [module for path, module in trainer.model.named_modules() if not remove_wrapper_names(path)][-1]
    if not getattr(model, "peft_config", None):
        is_hub_model = hub_files.is_instance(model, hub_files.MODELING, "PreTrainedModel")
        files = hub_files.capture_config_files(model) if is_hub_model else {}
        weights = {MODEL_WEIGHTS: {name: name for name in _list_weights(model)}}
    elif trainer.is_fsdp_enabled and hub_files.is_instance(model, "peft", "PeftModel") and len(model.peft_config) == 1:
        base = model.get_base_model()
        origin = getattr(base, "name_or_path", None) or None
        files = {"adapter_config.json": hub_files.encode_adapter_config(model.active_peft_config, base, origin)}
        weights = {ADAPTER_WEIGHTS: {}}  # Accelerate has saved only the adapter, under the names that peft loads.
    else:
        raise ValueError("adapters can be joined only for a PeftModel with one adapter under FSDP")
    processor = getattr(trainer, "processing_class", None)
    if processor is None:
        processor = getattr(trainer.data_collator, "tokenizer", None)
    if processor is not None:
        files = hub_files.capture_files(processor.save_pretrained) | files
    return ExportPlan(files=files, weights=weights)


def _list_weights(model: Any) -> list[str]:
    """Return the keys of the state dict, except the keys that `from_pretrained` ties again."""
    tensors = dict(model.named_parameters(remove_duplicate=False))
    for name, buffer in model.named_buffers(remove_duplicate=False):
        path, _, leaf = name.rpartition(".")
        if leaf not in get_non_persistent_names(model.get_submodule(path)):
            tensors[name] = buffer
    if any(name.endswith(FLAT_PARAMETER_SUFFIX) for name in tensors):
        return []  # FSDP1 hides the names, so all saved tensors are exported.
    tensors = {remove_wrapper_names(name): tensor for name, tensor in tensors.items()}
    hub_files.remove_tied_weights(model, tensors)
    return list(tensors)
