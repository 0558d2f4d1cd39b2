"""`OptimizerPieces`: names the objects inside some optimizers, and lists them as the pieces of their state.

The pieces are each item of `state`, each value in the groups, and whatever else training has changed in an optimizer.
"""

from __future__ import annotations

import operator
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from typing import Any, NamedTuple

import torch
import xxhash
from torch import Tensor, nn
from torch.optim import Optimizer

from disttrain_runtime.recovery.tracking import kinds
from disttrain_runtime.recovery.tracking.classes import read_attributes
from disttrain_runtime.recovery.tracking.contents import read_contents, write_contents
from disttrain_runtime.recovery.tracking.encoding import Encoded, EncodingError, is_plain_object
from disttrain_runtime.recovery.tracking.exact_encoding import Addresses, ExactDecoder, ExactEncoder, is_managed
from disttrain_runtime.recovery.tracking.graph import MISSING, ObjectGraph
from disttrain_runtime.recovery.tracking.kinds import SCALAR_TYPES, Kind, classify_type
from disttrain_runtime.recovery.tracking.roots import StateRoots
from disttrain_runtime.recovery.tracking.watchers import have_same_items, list_parts
from disttrain_runtime.serialization.digests import compress_part, start_checksums
from disttrain_runtime.serialization.parts import list_dense_parts, list_parts_of_each
from disttrain_runtime.system.lookups import reusable
from disttrain_runtime.torch_compat.optimizers import is_bookkeeping

STATE, GROUP, DEFAULT = "state", "group", "default"
ATTRIBUTE, CONTENTS, TENSOR = "attribute", "contents", "tensor"
_MUTABLE = (Kind.CONTAINER, Kind.TENSOR, Kind.ARRAY, Kind.GENERATOR)
_PROCESS_LOCAL = (Kind.FUNCTION, Kind.RESOURCE)
_TABLES = {"state": dict, "param_groups": list, "defaults": dict}
_WRAPPER_PACKAGES = ("accelerate", "lightning", "lightning_fabric", "pytorch_lightning", "transformers")
_MAX_INITIAL_BYTES = 64 * 1024


class Piece(NamedTuple):
    """An item of the dict or the object at `path`, as `{key: value}`, or else the contents of that object."""

    section: str
    path: str
    label: str
    value: Any

    @property
    def name(self) -> str:
        return f"{self.path}.{self.label}" if self.label else f"{self.path}[...]"


class OptimizerPieces:
    """The pieces of the `given` optimizers. If these may have stepped (`is_late`), nothing counts as unchanged.

    Attributes:
        external: The parameters whose state is left out, because the tracker carries it for each rank, by their IDs.
        problem: What could not be read, or an empty string.
    """

    def __init__(
        self, roots: StateRoots, device: torch.device, modules: frozenset[str], given: list[Any], *, is_late: bool
    ) -> None:
        self._roots, self._device, self._modules = roots, device, modules
        self.external: dict[int, Tensor] = {}
        self.problem = ""
        self.given = given
        self.outer = [unwrap_optimizer(optimizer) for optimizer in given if optimizer is not None]
        self.graph = ObjectGraph({}, {})
        self.optimizers: dict[str, Any] = {}
        self._owners: dict[str, Any] = {}
        """The objects whose attributes are compared with the initial ones."""
        self.mutable: dict[str, Any] = {}
        """The containers, tensors, arrays and generators whose contents are compared with the initial ones."""
        self.tables: dict[str, Any] = {}
        self.initial: dict[str, str | None] = {}
        """The checksum that each attribute had before training."""
        self._initial_values: dict[str, tuple[Piece, Encoded]] = {}
        try:
            self._name_roots()
            self._walk(is_late=is_late)
            pieces = [] if is_late else self.list_attributes()
            self.initial |= self.checksum({piece.name: piece.value for piece in pieces})
            encoder = ExactEncoder(self.graph, self._modules)
            for piece in pieces:
                encoder.forget_shared()
                with suppress(EncodingError):
                    encoded = encode_piece(encoder, piece.name, piece)
                    if encoded.nbytes <= _MAX_INITIAL_BYTES:
                        copy = Encoded(encoded.text, [tensor.clone() for tensor in encoded.tensors])
                        self._initial_values[piece.name] = (piece._replace(value=None), copy)
        except Exception as error:  # An optimizer can run any code when it is read, and training must go on.
            self._owners, self.mutable = {}, {}
            self.problem = f"the attributes of the optimizer (reading them raised {error!r})"

    def _name_roots(self) -> None:
        """Name the optimizers, and the objects that are restored by other means."""
        roots = self._roots
        self._name_weights()
        named: list[tuple[str, object]] = [(f"optimizers[{i}]", optimizer) for i, optimizer in enumerate(self.outer)]
        named += [(f"wrappers[{index}]", optimizer) for index, optimizer in enumerate(self.given)]
        for path, value in {**roots.models, **roots.objects, **roots.excluded, "rng": torch.default_generator}.items():
            named.append((path, value))
            if isinstance(value, nn.Module):
                named += [*value.named_modules(prefix=path), *value.named_parameters(path), *value.named_buffers(path)]
        named += [(f"parameters outside the model[{i}]", p) for i, p in enumerate(list_parameters(self.outer))]
        for path, value in named:
            if type(value) not in SCALAR_TYPES and id(value) not in self.graph.paths:
                self._name(path, value)

    def _walk(self, *, is_late: bool) -> None:
        paths = self.graph.paths
        weights = index_storages(self.graph.by_kind[Kind.TENSOR].values())
        queue = deque({paths[id(o)]: (paths[id(o)], o, True) for o in self.outer}.values())
        visited: set[int] = set()
        while queue:
            path, value, is_ours = queue.popleft()
            if isinstance(value, Optimizer) or any(value is optimizer for optimizer in self.outer):
                is_ours = not kinds.is_script_module(type(value).__module__)  # Otherwise the tracker has them.
                queue += self._add_optimizer(path, value)
            kind = classify_type(type(value))
            has_attributes = path in self.optimizers or is_plain_object(value)
            if is_ours and id(value) in paths:
                if has_attributes:
                    self._owners[path] = value
                elif kind in _MUTABLE and weights.keys().isdisjoint(index_storages([value])):
                    self.mutable[path] = value
            variables = _read_variables(value) if has_attributes else {}
            for name, child in (*list_items(path, value), *((f"{path}.{k}", v) for k, v in variables.items())):
                kind = classify_type(type(child))
                if kind is not Kind.VALUE and id(child) not in paths and id(child) not in visited:
                    visited.add(id(child))
                    # An object that a step may have created does not exist in another process, so it is copied as a
                    # whole.
                    is_fixed = isinstance(child, Optimizer) or kind in _PROCESS_LOCAL
                    is_named = is_fixed or not (is_late or kind is Kind.TUPLE)
                    queue.append((self._name(name, child) if is_named else name, child, is_ours))

    def _add_optimizer(self, path: str, optimizer: Any) -> Iterator[tuple[str, Any, bool]]:
        """Name an optimizer's tables, and yield the master weights and the functions in its groups."""
        self.optimizers[path] = optimizer
        self._name_tables({path: optimizer})
        for index, group in enumerate(get_groups(optimizer)):
            prefix = f"{path}.param_groups[{index}]"
            fixed = [item for item in list_items(prefix, group) if classify_type(type(item[1])) in _PROCESS_LOCAL]
            for name, item in (*fixed, *list_items(f"{prefix}['params']", group.get("params"))):
                if id(item) not in self.graph.paths:
                    yield self._name(name, item), item, True

    def _name(self, path: str, value: object) -> str:
        """Give an object a path, which it takes over from any other."""
        graph = self.graph
        if graph.paths.get(previous := id(graph.objects.get(path))) == path:
            del graph.paths[previous]
        graph.objects[path] = value
        graph.paths[id(value)] = path
        if isinstance(value, Tensor):
            graph.by_kind[Kind.TENSOR][path] = value
        return path

    def _name_weights(self) -> None:
        weights = self._roots.list_weights()
        ids = list(map(id, weights.values()))
        self.weight_ids = set(ids)
        if list(map(self.graph.paths.get, ids)) == list(weights):
            return
        for path, weight in reversed(weights.items()):
            self._name(path, weight)

    def _name_tables(self, optimizers: Mapping[str, Any]) -> None:
        """Name the dicts and lists that a framework's `load_state_dict` replaces. A shared one has its first name."""
        for path, optimizer in optimizers.items():
            groups = get_groups(optimizer)
            self.tables |= {f"{path}.state": get_state(optimizer), f"{path}.param_groups": groups}
            self.tables |= {f"{path}.param_groups[{index}]": group for index, group in enumerate(groups)}
            self.tables[f"{path}.defaults"] = _get_table(optimizer, "defaults", dict)
        for path, table in reversed(self.tables.items()):
            self._name(path, table)

    def refresh(self) -> None:
        """Name the weights and the tables again, which training or a framework's load may have replaced."""
        self._name_weights()
        self.tables = {}
        self._name_tables(self.optimizers)

    @reusable
    def list_state(self) -> list[Piece]:
        paths = self.graph.paths
        outer = {id(get_state(optimizer)) for optimizer in self.outer}
        return [
            Piece(STATE, path, paths.get(id(key)) or _label_key(key, index), {key: value})
            for path, table in self.tables.items()
            if path.endswith(".state") and paths[id(table)] == path
            for index, (key, value) in enumerate(table.items())
            if id(key) not in self.external or id(table) not in outer
        ]

    def list_groups(self) -> list[Piece]:
        return [
            Piece(GROUP, f"{path}.param_groups[{index}]", str(key), {key: value})
            for path, optimizer in self.optimizers.items()
            for index, group in enumerate(get_groups(optimizer))
            for key, value in group.items()
        ]

    def list_attributes(self) -> list[Piece]:
        pieces = [
            Piece(TENSOR if isinstance(value, Tensor) else CONTENTS, path, "", _read_piece(value))
            for path, value in self.mutable.items()
        ]
        for path, owner in self._owners.items():
            variables = _read_variables(owner)
            pieces += [Piece(ATTRIBUTE, path, name, {name: value}) for name, value in variables.items()]
            if path in self.optimizers:
                defaults = self.tables[f"{path}.defaults"].items()
                pieces += [
                    Piece(DEFAULT, f"{path}.defaults", str(key), {key: value})
                    for key, value in defaults
                    if is_simple(value) and not is_bookkeeping(key)
                ]
        names = {piece.name for piece in pieces if piece.section == ATTRIBUTE}
        for name, (piece, _) in self._initial_values.items():
            if piece.section == ATTRIBUTE and name not in names:
                pieces.append(piece._replace(value={piece.label: MISSING}))
        return pieces

    def list_changed(self) -> list[Piece]:
        pieces = self.list_attributes()
        checksums = self.checksum({piece.name: piece.value for piece in pieces})
        return [piece for piece in pieces if checksums[piece.name] != self.initial.get(piece.name)]

    def encode_checked(self, encoder: ExactEncoder, name: str, piece: Piece) -> Encoded:
        paths = self.graph.paths
        if piece.section == GROUP and piece.path.rpartition(".")[0] in [paths[id(o)] for o in self.outer]:
            for parameter in piece.value.get("params", ()):
                if id(parameter) not in paths:  # A copy would not be the tensor that gets the gradients.
                    raise EncodingError(parameter)
        return encode_piece(encoder, name, piece)

    def read_state_memory(self) -> dict[str, list[Tensor]]:
        """Return the bytes of each item of the state, as its encoding lists them. Raises EncodingError."""
        encoder = ExactEncoder(self.graph, self._modules)
        return {piece.name: encode_piece(encoder, piece.name, piece).tensors for piece in self.list_state()}

    def prepare_tables(self, pieces: Sequence[Piece], shared: Mapping[str, str]) -> None:
        """Give the optimizers the saved groups and keys, and free their state."""
        keys: dict[str, set[str]] = {}
        for piece in pieces:
            if piece.section == GROUP:
                keys.setdefault(piece.path, set()).add(piece.label)
        for path, optimizer in self.optimizers.items():
            # A framework's `load_state_dict` separates an outer optimizer from the tables of the one inside it.
            for name in ("state", "param_groups"):
                table = self.tables.get(shared.get(f"{path}.{name}", ""))
                if table is not None and getattr(optimizer, name) is not table:
                    setattr(optimizer, name, table)
            groups = get_groups(optimizer)
            count = sum(name.startswith(f"{path}.param_groups[") for name in keys)
            groups[:] = [*groups[:count], *({} for _ in range(count - len(groups)))]
            for index, group in enumerate(groups):
                name = f"{path}.param_groups[{index}]"
                groups[index] = self.tables[name] = self.tables.get(shared.get(name, ""), group)
                for key in [key for key in group if str(key) not in keys[name]]:
                    del group[key]
        self.refresh()
        for piece in self.list_state():
            del self.tables[piece.path][next(iter(piece.value))]

    def reset(self, name: str, decoder: ExactDecoder) -> None:
        """Undo a change that the saved state does not have."""
        if self.initial.get(name) is None:
            path, _, label = name.rpartition(".")
            self.write(Piece(ATTRIBUTE, path, label, {label: MISSING}), {})
        else:
            piece, encoded = self._initial_values[name]
            self.write(piece._replace(value=decoder.decode(name, encoded)), {})

    def write(self, piece: Piece, kept: dict[int, Tensor]) -> None:
        """Put a piece in place. `kept` has the hyperparameter that stands for each decoded tensor."""
        target = self.graph.objects[piece.path]
        if piece.section in (CONTENTS, TENSOR):
            _write_piece(target, piece.value)
            return
        ((key, value),) = piece.value.items()
        if piece.section == ATTRIBUTE:
            if value is not MISSING:
                object.__setattr__(target, key, value)
            elif key in read_attributes(target):
                object.__delattr__(target, key)
        elif piece.section == GROUP and key == "params" and have_same_items(target.get(key, [None]), value):
            return
        elif piece.section == GROUP and type(value) is Tensor and value.numel() == 1:
            # The script or a CUDA graph may refer to a learning rate that is a tensor.
            old = target.get(key)
            is_free = type(old) is Tensor and not any(old is tensor for tensor in kept.values())
            if id(value) not in kept and is_free and (old.shape, old.dtype) == (value.shape, value.dtype):
                old.detach().copy_(value)
                kept[id(value)] = old
            target[key] = kept.get(id(value), value)
        else:
            target[key] = value

    def checksum(self, values: Mapping[str, Any], *, with_strides: bool = False) -> dict[str, str]:
        return self.start_checksum(values, with_strides=with_strides)()

    def start_checksum(self, values: Mapping[str, Any], *, with_strides: bool = False) -> Callable[[], dict[str, str]]:
        addresses, paths = Addresses(self.graph), self.graph.paths
        # Most values are single tensors, which are described together.
        items = zip(values.items(), map(id, values.values()), strict=True)
        single = {n: v for (n, v), key in items if type(v) is Tensor and key not in paths and not with_strides}
        texts = [_describe_tensor("Tensor", each.dtype, each.shape) for each in single.values()]
        groups = list_parts_of_each(single.values())
        others = [name for name in values if name not in single]
        for name in others:
            groups.append([])
            texts.append(_describe(values[name], self.graph, addresses, groups[-1], with_strides=with_strides))
        if self._device.type != "cpu" and not with_strides:  # Managed memory is restored on the device.
            groups = [[compress_part(part) if is_managed(part) else part for part in group] for group in groups]
        names, finish = [*single, *others], start_checksums(groups)

        def read() -> dict[str, str]:
            joined = map(str.encode, map(ascii, map(operator.add, texts, finish())))
            return dict(zip(names, map(xxhash.xxh3_64_hexdigest, joined), strict=True))

        return read


def unwrap_optimizer(optimizer: Any) -> Any:
    """Return the optimizer inside a framework's wrappers, whose own attributes belong to the process."""
    if type(optimizer).__module__.partition(".")[0] in _WRAPPER_PACKAGES:
        for inner in vars(optimizer).values():
            if get_groups(inner) is get_groups(optimizer):
                return unwrap_optimizer(inner)
    return optimizer


def _get_table(optimizer: Any, name: str, cls: type) -> Any:
    """Return an optimizer's dict or list, or an empty one. A wrapper may lack it, or raise while it is not set up."""
    with suppress(Exception):
        if isinstance(table := getattr(optimizer, name), cls):
            return table
    return cls()


def get_state(optimizer: Any) -> dict[Any, Any]:
    """Return an optimizer's `state`, or an empty dict."""
    state: dict[Any, Any] = _get_table(optimizer, "state", dict)
    return state


def get_groups(optimizer: Any) -> list[dict[Any, Any]]:
    """Return an optimizer's `param_groups`, or an empty list."""
    groups: list[Any] = _get_table(optimizer, "param_groups", list)
    return groups if not groups or isinstance(groups[0], dict) else []


def list_parameters(optimizers: Iterable[Any]) -> list[Tensor]:
    """Return the parameters in the groups of some optimizers."""
    return [p for optimizer in optimizers for group in get_groups(optimizer) for p in group.get("params", ())]


def index_storages(values: Iterable[Any]) -> dict[int, object]:
    """Return the memory of the values that are tensors, by its ID."""
    parts = (part for value in values if isinstance(value, Tensor) for part in list_dense_parts(value))
    return {id(storage): storage for storage in (part.untyped_storage() for part in parts if type(part) is Tensor)}


def list_items(path: str, container: Any) -> list[tuple[str, Any]]:
    """Return the items of a container with paths that are the same in every process. A set has no such order."""
    if isinstance(container, kinds.DICTS):
        items = enumerate(container.items())
        return [(f"{path}[{key if type(key) is str else index!r}]", item) for index, (key, item) in items]
    if isinstance(container, list | tuple | deque):
        return [(f"{path}[{index}]", item) for index, item in enumerate(container)]
    return []


def name_values(pieces: Iterable[Piece]) -> dict[str, Any]:
    """Return the values in some items of the state, by names such as `model.weight (exp_avg)`."""
    values = {}
    for _, path, label, item in pieces:
        (state,) = item.values()
        suffix = "" if path == "optimizers[0].state" else f" of {path.removesuffix('.state')}"
        for index, (key, value) in enumerate(state.items() if isinstance(state, dict) else [("state", state)]):
            values[f"{label} ({key if type(key) is str else _label_key(key, index)}{suffix})"] = value
    return values


def _label_key(key: object, index: int) -> str:
    """Return a name for a key that is the same in every process, which a number may not be."""
    return key if type(key) is str else f"#{index}"


def _read_variables(owner: Any) -> dict[str, Any]:
    """Return the attributes of an object, without an optimizer's tables and without process-local values."""
    attributes = read_attributes(owner)
    if not hasattr(owner, "param_groups"):
        return attributes
    return {
        name: value
        for name, value in attributes.items()
        if not isinstance(value, _TABLES.get(name, ())) and not is_bookkeeping(name)
        if not (callable(value) and callable(getattr(type(owner), name, None)))  # A scheduler wraps `step`.
    }


def encode_piece(encoder: ExactEncoder, name: str, piece: Piece) -> Encoded:
    """Encode the value of a piece. Raises EncodingError."""
    return (encoder.encode_copy if piece.section == TENSOR else encoder.encode)(name, piece.value)


def _read_piece(value: Any) -> Any:
    """Return the contents of a mutable object. A tensor gives new views, because it would be encoded as its path."""
    return [part.detach() for part in list_dense_parts(value)] if isinstance(value, Tensor) else read_contents(value)


def _write_piece(target: Any, contents: Any) -> None:
    if isinstance(target, Tensor) and [part.shape for part in list_dense_parts(target)] != [p.shape for p in contents]:
        (target.data,) = contents  # A step has resized it, and may have moved it to another device.
    else:
        write_contents(target, contents)


def _describe(
    root: Any, graph: ObjectGraph, addresses: Addresses, tensors: list[Tensor], *, with_strides: bool = False
) -> str:
    """Return the types, shapes and scalars in a value, and add its dense tensors to a list.

    This shares no code with the encoder, so that it reveals the values that the encoder loses.
    """
    seen: dict[int, tuple[int, object]] = {}

    def describe(value: Any) -> str:
        cls = type(value)
        if path := graph.paths.get(value if cls is int else id(value)):
            return path
        kind = classify_type(cls)
        if kind is Kind.VALUE:
            return str(value.type) if cls is torch.device else repr(addresses.locate(value) or value)
        if kind in (Kind.TENSOR, Kind.ARRAY):
            tensors.extend(parts := _list_readable_parts(value))
            is_strided = with_strides and getattr(value, "layout", None) is torch.strided
            strides = [part.stride() for part in parts if is_strided]
            return _describe_tensor(cls.__name__, value.dtype, tuple(value.shape), *strides)
        if kind is not Kind.TUPLE and id(value) in seen:
            return f"#{seen[id(value)][0]}"
        if kind is not Kind.TUPLE:
            seen[id(value)] = (len(seen), value)
        items = list(map(describe, _list_children(value, kind)))  # noqa: F821 - It is deleted only at the end.
        return f"{cls.__name__}({', '.join(sorted(items) if isinstance(value, set | frozenset) else items)})"

    try:
        return describe(root)
    finally:
        del describe  # The function refers to itself, which would keep the tensors alive.


@lru_cache(maxsize=4096)
def _describe_tensor(class_name: str, dtype: object, shape: tuple[int, ...], *strides: tuple[int, ...]) -> str:
    return f"{class_name} {dtype} {tuple(shape)} {list(strides)}"


def _list_readable_parts(value: Any) -> list[Tensor]:
    """Return the memory of a tensor or an array, unless its class hides it. The encoder reports such a class."""
    with suppress(Exception):
        return [part for part in list_parts(value) if type(part).__torch_dispatch__ is Tensor.__torch_dispatch__]
    return []


def _list_children(value: Any, kind: Kind) -> list[Any]:
    if kind is Kind.GENERATOR:
        return [kinds.read_generator(value)]
    if kind in (Kind.CONTAINER, Kind.TUPLE):
        return [*(value.items() if isinstance(value, kinds.DICTS) else value), getattr(value, "maxlen", None)]
    has_attributes = kind in (Kind.OBJECT, Kind.FOREIGN) or is_plain_object(value)
    return list(read_attributes(value).items()) if has_attributes else []


def is_simple(value: Any, *, allows_tensors: bool = False) -> bool:
    """Return whether a value is a scalar, or consists of scalars."""
    if type(value) in (list, tuple):
        return all(is_simple(item, allows_tensors=allows_tensors) for item in value)
    return type(value) in SCALAR_TYPES or type(value) is torch.dtype or (allows_tensors and type(value) is Tensor)
