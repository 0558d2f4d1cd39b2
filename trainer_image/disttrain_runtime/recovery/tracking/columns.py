"""Encodes a long list of plain data column by column, so that Python code runs for each column and not for each item.

Plain data is dicts with strings as keys, lists, tuples and immutable values, such as one record for each sample. Each
dict and list gets a number, by which any later value can refer to it, so shared objects stay shared.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Hashable, Mapping, Sequence
from itertools import chain, count, islice, repeat
from typing import Any

from disttrain_runtime.recovery.tracking.credentials import encrypt_items
from disttrain_runtime.recovery.tracking.kinds import SCALAR_TYPES

_MAX_GROUPS = 64
"""Dicts with more different sets of keys than this are no records."""
_NUMBERS = SCALAR_TYPES - {str}
_GROUPS: dict[object, str] = dict.fromkeys(_NUMBERS, "number")
_GROUPS |= {cls: cls.__name__ for cls in (str, dict, list, tuple)}


class NotPlainError(Exception):
    """The items must be encoded one by one."""


class ColumnEncoder:
    """Encodes the long lists in one value.

    Attributes:
        numbers: The number of each dict and list so far, by its ID.
    """

    def __init__(self) -> None:
        self._objects: list[Any] = []
        """The references keep the IDs from being used again."""
        self.numbers: dict[int, int] = {}

    def encode(
        self, items: list[Any], encode_other: Callable[[Any], Any], known: Sequence[Mapping[int, object]]
    ) -> list[Any] | None:
        """Return the node for `ColumnDecoder`, or None if the items are not plain data.

        Args:
            items: The items of the list.
            encode_other: Encodes an item of any other type, or a known one. It may raise NotPlainError.
            known: The objects that have a name already by their IDs, including `numbers`.
        """
        self._encode_other, self._known = encode_other, known
        start = len(self._objects)
        try:
            return self._encode(items)
        except NotPlainError:
            for each in self._objects[start:]:
                del self.numbers[id(each)]
            del self._objects[start:]
            return None
        finally:
            del self._encode_other  # It refers to the owner, whose tensors would otherwise wait for a collection.

    def _encode(self, items: list[Any]) -> list[Any]:
        classes = set(map(type, items))
        if classes <= _NUMBERS or classes == {str}:
            return ["values", items]
        if len(set(map(_GROUPS.get, classes))) > 1:
            return self._encode_groups(items, list(map(_GROUPS.get, map(type, items))))
        if classes == {tuple}:
            return ["tuples", list(map(len, items)), self._encode(list(chain.from_iterable(items)))]
        if classes in ({dict}, {list}):
            return self._encode_mutable(items)
        return self._encode_others(items)

    def _encode_others(self, items: list[Any]) -> list[Any]:
        return ["values", list(map(self._encode_other, items))]

    def _encode_groups(self, items: list[Any], keys: Sequence[Hashable]) -> list[Any]:
        groups: dict[Hashable, list[Any]] = {key: [] for key in dict.fromkeys(keys)}
        if len(groups) > _MAX_GROUPS:
            raise NotPlainError
        deque(map(list.append, map(groups.__getitem__, keys), items), maxlen=0)
        choices = list(map(dict(zip(groups, count())).__getitem__, keys))
        return ["groups", choices, [self._encode(group) for group in groups.values()]]

    def _encode_mutable(self, items: list[Any]) -> list[Any]:
        numbers = dict(zip(map(id, items), count(len(self._objects))))
        known = set().union(*(numbers.keys() & ids.keys() for ids in self._known))
        if len(known) == len(numbers):
            return self._encode_others(items)
        if known or len(numbers) < len(
            items
        ):  # Each new object is encoded once. The position 0 stands for a known one.
            new = {key: item for key, item in zip(map(id, items), items, strict=True) if key not in known}
            node = self._encode_mutable(list(new.values()))
            positions = dict(zip(new, count(1)))
            others = self._encode_others([item for item in items if id(item) in known])
            return ["shared", list(map(positions.get, map(id, items), repeat(0))), node, others]
        if type(items[0]) is list:
            self._add(items, numbers)
            return ["lists", list(map(len, items)), self._encode(list(chain.from_iterable(items)))]
        keys, all_keys = list(items[0]), list(chain.from_iterable(items))
        if not {str}.issuperset(map(type, all_keys)):
            raise NotPlainError
        if len(set(map(len, items))) > 1 or all_keys != keys * len(items):
            return self._encode_groups(items, list(map(tuple, items)))
        self._add(items, numbers)
        values = list(chain.from_iterable(map(dict.values, items)))
        if len(values) != len(all_keys):  # Another thread has changed a dict.
            raise NotPlainError
        # The search for other credentials covers the whole value afterward.
        columns = [encrypt_items(self._encode(values[i :: len(keys)]), key) for i, key in enumerate(keys)]
        return ["dicts", len(items), keys, columns]

    def _add(self, items: list[Any], numbers: dict[int, int]) -> None:
        self._objects += items
        self.numbers.update(numbers)


class ColumnDecoder:
    """Decodes the results of one `ColumnEncoder` in the same order.

    Attributes:
        objects: The dicts and lists by their numbers. Each is here before its contents are decoded.
    """

    def __init__(self) -> None:
        self.objects: list[Any] = []

    def decode(self, node: list[Any], decode_other: Callable[[Any], Any]) -> list[Any]:
        """Return the items of a column, given the function that decodes a node of any other kind."""
        match node:
            case ["values", values]:
                return list(map(decode_other, values)) if list in set(map(type, values)) else values
            case ["groups", choices, groups]:
                columns = [iter(self.decode(group, decode_other)) for group in groups]
                return list(map(next, map(columns.__getitem__, choices)))
            case ["shared", positions, new, known]:
                items, others = [None, *self.decode(new, decode_other)], iter(self.decode(known, decode_other))
                return [items[position] if position else next(others) for position in positions]
            case ["tuples", lengths, column]:
                return list(map(tuple, map(islice, repeat(iter(self.decode(column, decode_other))), lengths)))
            case ["lists", lengths, column]:
                lists: list[Any] = [[] for _ in lengths]
                self.objects += lists
                contents = map(islice, repeat(iter(self.decode(column, decode_other))), lengths)
                deque(map(list.extend, lists, contents), maxlen=0)
                return lists
            case ["dicts", size, keys, nodes]:
                dicts: list[Any] = [{} for _ in range(size)]
                self.objects += dicts
                for key, column in zip(map(decode_other, keys), nodes, strict=True):
                    deque(map(dict.__setitem__, dicts, repeat(key), self.decode(column, decode_other)), maxlen=0)
                return dicts
            case _:
                raise ValueError("the encoding has an unknown kind of column")
