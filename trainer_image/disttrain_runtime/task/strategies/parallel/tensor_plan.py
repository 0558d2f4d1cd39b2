"""Decides which layers tensor parallelism shards, and in which style.

The layers come from `Task.tensor_plan`, or else from the model's own plan, or else from the names that transformer
models commonly use. Only the model's structure is read, so its tensors may be on the meta device. Models of
transformers and peft are recognized by their attributes, without importing either library.
"""

from __future__ import annotations

import inspect
import logging
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase

from torch import Tensor, nn
from torch.distributed.tensor import Replicate, Shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel

from disttrain_runtime.errors import TaskError
from disttrain_runtime.torch_compat.modules import get_module_table

logger = logging.getLogger(__name__)

COLUMN, ROW = "colwise", "rowwise"
"""The layers of a pair. The first returns a slice of its output features, and the second takes such a slice."""
GATHERED_COLUMN, SPLIT_ROW = "colwise_gather_output", "rowwise_split_input"
"""Styles that take and return all features, so that they are correct for any layer."""
SUMMED_GRADIENTS = "replicated_with_grad_allreduce"
"""For a module inside a pair, such as a norm of each attention head. Each rank computes a part of its gradients."""
REPLICATED = "replicate"

_STYLES = {
    **{style: style for style in (COLUMN, ROW, GATHERED_COLUMN, SPLIT_ROW, SUMMED_GRADIENTS, REPLICATED)},
    **dict.fromkeys(("colwise_rep", "embedding_colwise"), GATHERED_COLUMN),
    **dict.fromkeys(("rowwise_rep", "embedding_rowwise"), SPLIT_ROW),
    "column": COLUMN,
    "row": ROW,
}

_COMMON_PAIRS = (
    ("q_proj k_proj v_proj", "o_proj"),
    ("q_proj k_proj v_proj", "out_proj"),
    ("q k v", "o"),
    ("q_lin k_lin v_lin", "out_lin"),
    ("self.query self.key self.value", "output.dense"),
    ("attention.query attention.key attention.value", "output.dense"),
    ("to_q to_k to_v", "to_out.0"),
    ("gate_proj up_proj", "down_proj"),
    ("wi_0 wi_1", "wo"),
    ("wi", "wo"),
    ("fc1", "fc2"),
    ("c_fc", "c_proj"),
    ("fc_in", "fc_out"),
    ("lin1", "lin2"),
    ("linear1", "linear2"),
    ("intermediate.dense", "output.dense"),
    ("intermediate_dense", "output_dense"),
    ("dense_h_to_4h", "dense_4h_to_h"),
)
"""The column layers and the row layer of attention and feed-forward modules, by their names within the module."""
_FUSED_ATTENTION = (("c_attn", "c_proj"), ("qkv", "proj"), ("query_key_value", "dense"))
"""Here one layer computes query, key and value, so a slice of its output is not a set of whole heads."""

_QUERIES = ("q_proj", "q", "q_lin", "query", "wq", "to_q")
_KEYS_AND_VALUES = ("k_proj", "v_proj", "k", "v", "k_lin", "v_lin", "key", "value", "wk", "wv", "to_k", "to_v")
_HEAD_SIZES = ("head_dim", "head_size", "attention_head_size", "key_value_proj_dim")
_HEAD_COUNTS = (
    "num_heads", "n_heads", "n_head", "num_attention_heads", "num_key_value_heads", "n_kv_heads", "all_head_size",
    "heads",
)  # fmt: skip
_HEAD_NORMS = ("q_norm", "k_norm", "q_layernorm", "k_layernorm")

_ELEMENTWISE_LAYERS = (nn.ReLU, nn.GELU, nn.SiLU, nn.Tanh, nn.Sigmoid, nn.Dropout)
"""Layers that work on a slice of the features, and so may stand between the two layers of a pair."""


@dataclass(frozen=True, slots=True)
class TensorPlan:
    """The layers that tensor parallelism changes.

    Attributes:
        styles: The style of each layer, by its qualified name.
        head_counts: The attributes of attention modules that count heads, by module name and attribute name, with
            their values in the unsharded model. A rank that computes some of the heads must divide them.
        is_explicit: Whether the task named the layers.
        is_guessed: Whether nobody has stated that the pairs compute the same as the unsharded model.
    """

    styles: Mapping[str, str]
    head_counts: Mapping[tuple[str, str], int]
    is_explicit: bool
    is_guessed: bool


def resolve_tensor_plan(
    model: nn.Module, patterns: Mapping[str, object] | None, ranks: int, *, can_shard_tied: bool = True
) -> TensorPlan:
    """Select the layers to shard.

    Args:
        model: The unsharded model.
        patterns: `Task.tensor_plan`.
        ranks: The number of tensor-parallel ranks.
        can_shard_tied: Whether layers that share a parameter may be sharded, if all of them shard it alike.

    Raises:
        TaskError: The plan does not fit the model, or no layer would be sharded.
    """
    is_guessed = False
    if patterns:
        styles = _match_task_plan(model, patterns)
    else:
        styles, is_guessed = _match_model_plan(model)
        if not any(style in (ROW, SPLIT_ROW) and _is_linear(model, name) for name, style in styles.items()):
            styles |= dict(_find_common_pairs(model))
            is_guessed = bool(styles)
            styles = dict(_find_sequential_pairs(model)) | styles
    head_counts: dict[tuple[str, str], int] = {}
    for name, attention, head_size in list(_find_split_attention(model, styles)):
        _check_heads(name, attention, head_size, styles, ranks)
        styles = dict(_find_per_head_layers(name, attention, head_size)) | styles
        counts = {key: getattr(attention, key, None) for key in _HEAD_COUNTS}
        head_counts |= {(name, key): n for key, n in counts.items() if isinstance(n, int) and n % ranks == 0}
    styles = _select_shardable(model, styles, ranks, can_shard_tied)
    if set(styles.values()) <= {SUMMED_GRADIENTS}:
        raise TaskError(
            f"Task: tensor parallelism found no pair of linear layers to shard in {type(model).__name__}, and it does "
            "not shard convolutions. Use parallelism.shard: full instead, or name the layers, for example with "
            "tensor_plan={'blocks.*.up': 'colwise', 'blocks.*.down': 'rowwise'}."
        )
    return TensorPlan(styles, head_counts, bool(patterns), is_guessed)


def get_placement(layer: nn.Module, parameter: str, style: str) -> Shard | Replicate:
    """Return how a style distributes a parameter of a linear layer or an embedding."""
    is_column = style in (COLUMN, GATHERED_COLUMN)
    if parameter != "weight":
        return Shard(0) if is_column else Replicate()
    # The weights of an embedding and of Conv1D have the shape (inputs, outputs).
    return Shard(0 if is_column == isinstance(layer, nn.Linear) else 1)


def find_stage_starts(plan: TensorPlan, chain: Sequence[str]) -> list[int]:
    """Return the positions in a chain of modules at which a pipeline stage may begin.

    A stage may not begin between a column layer and its row layer, because the activations there are sharded.
    """
    starts = []
    is_inside_pair = False
    for position, module in enumerate(chain):
        if not is_inside_pair:
            starts.append(position)
        styles = {style for name, style in plan.styles.items() if is_within(name, [module])}
        is_inside_pair = (is_inside_pair or COLUMN in styles) and ROW not in styles
    return starts


def is_within(name: str, modules: Sequence[str]) -> bool:
    """Return whether a qualified name denotes one of the modules, or something inside them."""
    return any(not module or name == module or name.startswith(f"{module}.") for module in modules)


# ----- Sources of a plan -----


def _match_task_plan(model: nn.Module, patterns: Mapping[str, object]) -> dict[str, str]:
    layers = _list_layers(model)
    styles: dict[str, str] = {}
    for pattern, value in patterns.items():
        if (style := _parse_style(value)) is None:
            raise TaskError(
                f"Task: tensor_plan[{pattern!r}] is {value!r}, which is not a supported style. Use {COLUMN!r}, "
                f"{ROW!r}, {GATHERED_COLUMN!r}, {SPLIT_ROW!r}, {SUMMED_GRADIENTS!r} or {REPLICATED!r}, or remove "
                "tensor_plan to have the layers chosen for you."
            )
        # The names in a base model's plan lack the prefix that a task head or peft adds.
        matches = _match(layers, pattern, style) or _match(layers, f"*.{pattern}", style)
        if not matches:
            raise TaskError(
                f"Task: the tensor_plan pattern {pattern!r} matches no nn.Linear, nn.Embedding or Conv1D. Compare it "
                "with model.named_modules(), or remove tensor_plan to have the layers chosen for you."
            )
        styles |= matches
    return styles


def _match_model_plan(model: nn.Module) -> tuple[dict[str, str], bool]:
    """Return the styles that transformers models define for themselves, and whether any is not supported."""
    layers = _list_layers(model)
    is_incomplete = False
    styles: dict[str, str] = {}
    owners: list[str] = []
    names = [*layers, *dict(model.named_parameters())]
    unsupported: list[str] = []
    for name, module in model.named_modules():
        # peft forwards attributes to the model that it wraps, whose names have another prefix.
        patterns = inspect.getattr_static(module, "_tp_plan", None)
        if not patterns or not isinstance(patterns, Mapping) or is_within(name, owners):
            continue
        owners.append(name)  # Its plan includes the plans of its submodules.
        for pattern, value in patterns.items():
            style = _parse_style(value)
            matches = _match(layers, _join(name, pattern), style) if style else {}
            styles |= matches
            is_incomplete = is_incomplete or not matches
            if style is None and any(fnmatchcase(each, _join(name, pattern)) for each in names):
                unsupported.append(pattern)
    if unsupported:
        logger.warning(
            "Tensor parallelism leaves %s whole on every rank, because it does not support their style in the model's "
            "plan. If they take too much memory, add parallelism.shard: full.",
            ", ".join(map(repr, unsupported)),
        )
    return styles, is_incomplete


def _find_common_pairs(model: nn.Module) -> Iterator[tuple[str, str]]:
    layers = {name for name, layer in _list_layers(model).items() if _is_linear(layer)}
    for path, _ in model.named_modules():
        for column_keys, row_key in _COMMON_PAIRS:
            columns = [_join(path, key) for key in column_keys.split()]
            row = _join(path, row_key)
            if all(name in layers for name in (*columns, row)):
                yield from ((column, COLUMN) for column in columns)
                yield row, ROW
        for fused_key, row_key in _FUSED_ATTENTION:
            if (fused := _join(path, fused_key)) in layers and (row := _join(path, row_key)) in layers:
                yield from ((fused, GATHERED_COLUMN), (row, SPLIT_ROW))


def _find_sequential_pairs(model: nn.Module) -> Iterator[tuple[str, str]]:
    for path, module in model.named_modules():
        if not isinstance(module, nn.Sequential):
            continue
        first: str | None = None
        for key, child in module.named_children():
            name = _join(path, key)
            if isinstance(child, nn.Linear):
                if first is not None:
                    yield from ((first, COLUMN), (name, ROW))
                first = name if first is None else None
            elif not isinstance(child, _ELEMENTWISE_LAYERS):
                first = None


def _parse_style(value: object) -> str | None:
    """Return the style that a name or one of torch's style objects stands for, or None if it is not supported."""
    if isinstance(value, ColwiseParallel | RowwiseParallel) and value.use_local_output:
        layouts = (*value.input_layouts, *value.output_layouts)
        is_column = isinstance(value, ColwiseParallel)
        if layouts == (Replicate(), Replicate()):
            return GATHERED_COLUMN if is_column else SPLIT_ROW
        if layouts == ((Replicate(), Shard(-1)) if is_column else (Shard(-1), Replicate())):
            return COLUMN if is_column else ROW
    return _STYLES.get(value) if isinstance(value, str) else None


def _match(layers: Mapping[str, nn.Module], pattern: str, style: str) -> dict[str, str]:
    styles = {}
    for name, module in layers.items():
        if not fnmatchcase(name, pattern):
            continue
        layer = _unwrap(module)
        if style == ROW and isinstance(layer, nn.Embedding):
            styles[name] = SPLIT_ROW  # Every rank needs all the token IDs.
        elif style in (SUMMED_GRADIENTS, REPLICATED) or isinstance(layer, nn.Embedding) or _is_linear(layer):
            styles[name] = style
    return styles


# ----- Attention -----


def _find_split_attention(model: nn.Module, styles: Mapping[str, str]) -> Iterator[tuple[str, nn.Module, int]]:
    """Yield the name, the module and the head size of each attention whose heads are divided among the ranks."""
    for name, style in styles.items():
        path, _, key = name.rpartition(".")
        if style == COLUMN and key in _QUERIES:
            attention = model.get_submodule(path)
            sizes = [getattr(attention, attribute, None) for attribute in _HEAD_SIZES]
            if isinstance(heads := getattr(attention, "heads", None), int) and heads:  # diffusers keeps no head size.
                sizes.append(_count_features(_unwrap(attention.get_submodule(key)), COLUMN) // heads)
            if head_size := next((size for size in sizes if isinstance(size, int)), None):
                yield path, attention, head_size


def _check_heads(name: str, attention: nn.Module, head_size: int, styles: Mapping[str, str], ranks: int) -> None:
    for key in (*_QUERIES, *_KEYS_AND_VALUES):
        if styles.get(layer := _join(name, key)) != COLUMN:
            continue
        heads, remainder = divmod(_count_features(_unwrap(attention.get_submodule(key)), COLUMN), head_size)
        if heads % ranks and not remainder:
            raise TaskError(
                f"Task: layer {layer!r} computes {heads} attention head{'s' * (heads > 1)}, which cannot be divided "
                f"among {ranks} ranks. Choose a parallelism.tensor that divides the numbers of query and key-value "
                "heads, name only the feed-forward layers in tensor_plan, or use parallelism.shard: full instead."
            )


def _find_per_head_layers(name: str, attention: nn.Module, head_size: int) -> Iterator[tuple[str, str]]:
    """Yield the styles of the other layers of an attention module, which see only this rank's heads."""
    for key, child in attention.named_children():
        if key == "relative_attention_bias" and isinstance(child, nn.Embedding):  # T5 has one feature per head.
            yield _join(name, key), COLUMN
        elif key in _HEAD_NORMS and {param.shape for param in child.parameters()} == {(head_size,)}:
            yield _join(name, key), SUMMED_GRADIENTS


# ----- Layers that cannot be sharded -----


def _select_shardable(model: nn.Module, styles: Mapping[str, str], ranks: int, can_shard_tied: bool) -> dict[str, str]:
    """Replace peft's wrappers with the layers inside them, and remove the layers that must stay unsharded.

    Raises:
        TaskError: Such a layer is part of a pair, whose other layers depend on its being sharded.
    """
    sharded = {name: style for name, style in styles.items() if style not in (SUMMED_GRADIENTS, REPLICATED)}
    problems = {
        name: problem
        for name, style in sharded.items()
        if (problem := _find_problem(model.get_submodule(name), style, ranks))
    }
    parts = {name: _expand_lora(model, name, style) for name, style in sharded.items() if name not in problems}
    ties = _find_broken_ties(model, {k: v for part in parts.values() for k, v in part.items()}, can_shard_tied)
    problems |= {name: ties[layer] for name, part in parts.items() for layer in part if layer in ties}
    for name, problem in problems.items():
        if sharded[name] in (COLUMN, ROW):
            raise TaskError(
                f"Task: tensor parallelism cannot shard layer {name!r}, because {problem}. Name other layers in "
                "tensor_plan, change the layer, or use parallelism.shard: full instead."
            )
    if problems:
        name, problem = next(iter(problems.items()))
        others = f" The same applies to {len(problems) - 1} more." if len(problems) > 1 else ""
        logger.warning("Tensor parallelism leaves layer %r unsharded, because %s.%s", name, problem, others)
    selected = {k: v for name, part in parts.items() if name not in problems for k, v in part.items()}
    return selected | {name: style for name, style in styles.items() if style == SUMMED_GRADIENTS}


def _find_problem(module: nn.Module, style: str, ranks: int) -> str | None:
    """Return why a layer cannot be sharded in a style, or None if it can."""
    layer = _unwrap(module)
    if layer is not module and not _is_plain_lora(module):
        return f"it has an adapter ({type(module).__module__}) that is not plain LoRA on a linear layer"
    names = {name for name, _ in layer.named_parameters()}
    if names - {"bias"} != {"weight"} or not layer.get_parameter("weight").is_floating_point():
        return f"it is a quantized or parametrized {type(layer).__name__}"
    if isinstance(layer, nn.Embedding) and style != COLUMN and type(layer).forward is not nn.Embedding.forward:
        return f"{type(layer).__name__} overrides the forward pass of nn.Embedding"
    if (features := _count_features(layer, style)) % ranks:
        return f"its {features} features cannot be sharded evenly over {ranks} ranks"
    return None


def _is_plain_lora(module: nn.Module) -> bool:
    """Return whether a wrapper only adds B(A(x)) to a linear layer. Variants such as DoRA read the whole weight."""
    return (
        isinstance(getattr(module, "lora_A", None), nn.ModuleDict)
        and not getattr(module, "lora_variant", None)
        and _is_linear(module)
        and module.base_layer is _unwrap(module)
    )


def _expand_lora(model: nn.Module, name: str, style: str) -> dict[str, str]:
    """Return the styles of the layers inside a LoRA wrapper, or the style of a plain layer itself.

    B has the outputs of the base layer and A has its inputs, so one of them is sharded like it and the other is not.
    """
    module = model.get_submodule(name)
    if _unwrap(module) is module:
        return {name: style}
    factor = "lora_B" if style in (COLUMN, GATHERED_COLUMN) else "lora_A"
    adapters = [f"{name}.{factor}.{adapter}" for adapter, _ in module.get_submodule(factor).named_children()]
    return dict.fromkeys((f"{name}.base_layer", *adapters), style)


def _find_broken_ties(model: nn.Module, styles: Mapping[str, str], can_shard_tied: bool) -> dict[str, str]:
    """Return the reason for each layer that shares a parameter with one that would distribute it differently."""
    owners: dict[int, dict[str, Shard | Replicate | None]] = {}
    for name, module in model.named_modules():
        for key, param in module.named_parameters(recurse=False):
            owners.setdefault(id(param), {})[name] = (
                get_placement(module, key, styles[name]) if name in styles else None
            )
    return {
        name: f"it shares a parameter with {other!r}"
        for placements in owners.values()
        if len(placements) > 1 and (not can_shard_tied or len(set(placements.values())) > 1)
        for name in placements
        for other in placements
        if other != name
    }


# ----- Kinds of layers -----


def _list_layers(model: nn.Module) -> dict[str, nn.Module]:
    """Return all modules by name, except the modules inside a layer that peft has wrapped."""
    layers = {}
    wrapper = None
    for name, module in model.named_modules():
        if wrapper is None or not is_within(name, [wrapper]):
            layers[name] = module
            wrapper = name if _unwrap(module) is not module else None
    return layers


def _unwrap(module: nn.Module) -> nn.Module:
    inner = get_module_table(module).get("base_layer")
    return module if inner is None else _unwrap(inner)


def _is_linear(module: nn.Module, name: str = "") -> bool:
    """Return whether a submodule is an `nn.Linear` or the transposed `Conv1D` of GPT-2, with or without an adapter."""
    layer = _unwrap(module.get_submodule(name))
    return isinstance(layer, nn.Linear) or (type(layer).__name__ == "Conv1D" and hasattr(layer, "nf"))


def _count_features(layer: nn.Module, style: str) -> int:
    """Return the size of the dimension that a style shards."""
    placement = get_placement(layer, "weight", style)
    weight = layer.weight
    assert isinstance(placement, Shard) and isinstance(weight, Tensor)
    return weight.shape[placement.dim]


def _join(path: str, name: str) -> str:
    return f"{path}.{name}" if path else name
