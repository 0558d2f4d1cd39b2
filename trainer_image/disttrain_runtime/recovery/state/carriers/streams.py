"""Carries the positions of files and iterators, and the contents of the objects of `holders`."""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import replace
from typing import Any

from typing_extensions import override

from disttrain_runtime.rank.checks import Deviation
from disttrain_runtime.recovery.state.carriers.base import Carrier, Decode, LostEntryError
from disttrain_runtime.recovery.state.carriers.variables import Variables
from disttrain_runtime.recovery.tracking import holders, positions
from disttrain_runtime.recovery.tracking.contents import read_contents
from disttrain_runtime.recovery.tracking.credentials import can_decrypt, encrypt_text
from disttrain_runtime.recovery.tracking.encoding import Encoded, Encoder, EncodingError
from disttrain_runtime.recovery.tracking.graph import ObjectGraph, is_inside
from disttrain_runtime.recovery.tracking.kinds import Kind


class Positions(Carrier):
    """Carries how far training has read the files and iterators of the set-up."""

    suffix = ".tell()"
    part = "position"

    def __init__(self, graph: ObjectGraph) -> None:
        super().__init__(graph)
        files = {path: value for path, value in graph.by_kind[Kind.RESOURCE].items() if positions.is_input_file(value)}
        self._initial = {path: positions.read_progress(v) for path, v in (files | graph.by_kind[Kind.ITERATOR]).items()}

    def list_unreadable(self) -> list[str]:
        """Return the paths of the iterators that do not show whether they have advanced."""
        return [path for path in self._initial if positions.read_progress(self._graph.objects[path]) is None]

    @override
    def list_keys(self, *, abridge: bool) -> Iterable[str]:
        for path, initial in self._initial.items():
            if positions.read_progress(self._graph.objects[path]) not in (None, initial, positions.CLOSED):
                yield path + self.suffix

    @override
    def read(self, key: str, encoder: Encoder) -> Encoded:
        return Encoded(json.dumps(positions.read_progress(self.get_value(key))))

    @override
    def write(self, key: str, encoded: Encoded, decode: Decode) -> None:
        positions.write_progress(self.get_value(key), json.loads(encoded.text))


class OpenedFiles(Carrier):
    """Carries the name and the position of each input that training has opened and keeps in a script's variable."""

    suffix = ".open()" + Positions.suffix
    part = "position"

    def __init__(self, graph: ObjectGraph, variables: Variables) -> None:
        super().__init__(graph)
        self._variables = variables

    @override
    def get_value(self, key: str) -> Any:
        return self._variables.get_value(key.removesuffix(self.suffix))

    @override
    def list_keys(self, *, abridge: bool) -> Iterable[str]:
        for key in self._variables.resource_reviews:
            if self._graph.find_variable(key)[0].is_script and positions.is_input_file(self._variables.get_value(key)):
                yield key + self.suffix

    @override
    def read(self, key: str, encoder: Encoder) -> Encoded:
        return Encoded(json.dumps(positions.describe_file(self.get_value(key))))

    @override
    def write(self, key: str, encoded: Encoded, decode: Decode) -> None:
        scope, name = self._graph.find_variable(key.removesuffix(self.suffix))
        # A loop at the top of the script moves the files in its variables itself.
        if not (scope.path.startswith("__main__.") and positions.is_input_file(scope.get(name))):
            scope.set(name, positions.reopen(json.loads(encoded.text), scope.get(name)))


class Contents(Carrier):
    """Carries the holders of the set-up whose contents have changed. A library's queues belong to its threads."""

    suffix = ".contents()"
    part = "contents"

    def __init__(self, graph: ObjectGraph) -> None:
        super().__init__(graph)
        self.values = {
            path: value
            for path, value in graph.by_kind[Kind.RESOURCE].items()
            if holders.holds_data(value)
            and not (holders.is_queue(value) and is_inside(path, graph.by_kind[Kind.FOREIGN]))
        }
        """The holders that are watched, by their paths."""
        self._initial = {path: holders.summarize(value) for path, value in self.values.items()}

    @override
    def find_changes(self, *, is_full: bool, is_deep: bool) -> None:
        for path, value in list(self.values.items()) if is_full else ():
            is_read = path in self._initial and (is_deep or not holders.is_large(value))
            if holders.is_queue(value) and holders.is_shared(value):
                del self.values[path]
            elif is_read and holders.summarize(value) != self._initial[path]:
                del self._initial[path]

    @override
    def list_keys(self, *, abridge: bool) -> Iterable[str]:
        for path, value in self.values.items():
            if path not in self._initial and not (abridge and holders.is_large(value)):
                yield path + self.suffix

    @override
    def read(self, key: str, encoder: Encoder) -> Encoded:
        # A preview leaves this entry out, so no other entry may refer to the objects in it.
        own = Encoder(self._graph, read_contents, abridge=encoder.abridge)
        try:
            encoded = own.encode(key, holders.read(self.get_value(key)))
        except (EncodingError, ValueError):
            raise LostEntryError("they cannot be copied", Deviation.INCOMPLETE) from None
        return replace(encoded, text=encrypt_text(encoded.text, key.removesuffix(self.suffix)))

    @override
    def write(self, key: str, encoded: Encoded, decode: Decode) -> None:
        path, value = key.removesuffix(self.suffix), self.get_value(key)
        if holders.is_queue(value) or can_decrypt(encoded.text, path):  # A later job keeps its own credential.
            holders.write(value, decode(key, encoded))
            self._initial.pop(path, None)
