"""Pickles an object as `torch.save` does, but returns the memory of its tensors instead of writing it."""

from __future__ import annotations

import io
import pickle
from typing import Any

import torch
from torch import Tensor
from torch.serialization import DEFAULT_PROTOCOL, location_tag, normalize_storage_type
from typing_extensions import override


def pickle_without_data(value: object) -> tuple[bytes, list[Tensor]] | None:
    """Return the `data.pkl` of an archive, and a uint8 view of each storage, whose key is its position in the list.

    Returns:
        None if a storage has no readable memory or has several types, which is left to `torch.save`.
    """
    file = io.BytesIO()
    pickler = _Pickler(file, DEFAULT_PROTOCOL)
    pickler.dump(value)
    if not pickler.is_supported:
        return None
    views = [torch.empty(0, dtype=torch.uint8, device=each.device).set_(each) for each in pickler.storages]
    return file.getvalue(), views


class _Pickler(pickle.Pickler):
    def __init__(self, file: io.BytesIO, protocol: int) -> None:
        super().__init__(file, protocol)
        self.storages: list[Any] = []
        self.is_supported = True
        self._keys: dict[int, tuple[str, object]] = {}

    @override
    def persistent_id(self, obj: Any) -> Any:
        if isinstance(obj, torch.TypedStorage):
            typed: Any = obj
            storage, kind, length = typed._untyped_storage, getattr(torch, typed._pickle_storage_type()), typed._size()
        elif isinstance(obj, torch.UntypedStorage):
            storage, kind, length = obj, normalize_storage_type(type(obj)), obj.nbytes()  # type: ignore[no-untyped-call]
        else:
            return None
        if storage._cdata not in self._keys:
            self._keys[storage._cdata] = str(len(self.storages)), kind
            self.storages.append(storage)
        key, first_kind = self._keys[storage._cdata]
        self.is_supported &= kind is first_kind and storage.device.type in ("cpu", "cuda")
        return "storage", kind, key, location_tag(storage), length
