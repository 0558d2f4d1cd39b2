"""Copies a table that training has created: a Hugging Face `Dataset` or `DatasetDict`, or a pandas frame or series.

```python
data = data.shuffle(seed=epoch)  # Only the indices are copied, because the other process has the rows too.
data = data.add_column("label", predictions)  # So is the new column, whose cache file a new pod would lack.
```

Arrow's memory is immutable and shared, so its address tells which rows a dataset has from the set-up, and these are
never read. Other rows are stored in Arrow's own format, which holds no code. A pandas frame is copied whole.
"""

from __future__ import annotations

import sys
import weakref
from collections.abc import Callable, Iterator, Mapping, MutableMapping
from functools import cached_property
from typing import Any

import torch
import xxhash
from torch import Tensor
from torch.utils.weak import WeakIdKeyDictionary

from disttrain_runtime.recovery.state.rank_state import from_bytes, to_bytes
from disttrain_runtime.recovery.tracking.classes import cache_by_class, get_package

MAX_DATA_BYTES = 16 * 1024 * 1024
"""A new dataset with more bytes of its own is not copied for each snapshot. The script has to build it again."""
_DATASET, _SPLITS, _FRAME, _SERIES = "datasets.Dataset", "datasets.DatasetDict", "pandas.DataFrame", "pandas.Series"
_SAMPLED_ROWS = 8
FRAME_ROWS = "_mgr"
"""The attribute with the rows of a frame. Reading them changes its caches, so it is not entered."""


class OtherSourceError(LookupError):
    """The dataset of the set-up from which a copy takes its rows has another length in this process."""


def _name_class(cls: type) -> str:
    return f"{get_package(cls)}.{cls.__name__}"


@cache_by_class
def _find_base(cls: type) -> str:
    return next((name for name in map(_name_class, cls.__mro__) if name in (_DATASET, _SPLITS, _FRAME, _SERIES)), "")


@cache_by_class
def is_table_class(cls: type) -> bool:
    """Return whether the instances of a class are tables. A script may have a module `datasets` of its own."""
    return bool(base := _find_base(cls)) and hasattr(cls, "set_format" if base in (_DATASET, _SPLITS) else "iloc")


def is_table(value: object) -> bool:
    """Return whether an object is one of the four kinds of table."""
    return is_table_class(type(value))


def is_splits(value: object) -> bool:
    """Return whether an object is a dict of datasets."""
    return is_table(value) and isinstance(value, dict)


def is_frame(value: object) -> bool:
    """Return whether an object is a table of pandas, which training may change in place."""
    return is_table(value) and _find_base(type(value)) in (_FRAME, _SERIES)


def digest_frame(value: Any) -> str:
    """Return a digest of all cells and labels for this process. An object other than text counts by its address."""
    digest = xxhash.xxh3_64()
    columns = [column for _, column in value.items()] if value.ndim == 2 else [value]
    for part in (*value.axes, *columns):
        digest.update(_read_cells(part))
    return digest.hexdigest()


def _read_cells(part: Any) -> Any:
    """Return a buffer that changes with a column or an axis. pandas's own hash takes a microsecond for each string."""
    numpy, pandas = sys.modules["numpy"], sys.modules["pandas"]
    storage = getattr(part.dtype, "storage", "")
    if storage.startswith("pyarrow"):
        return _serialize_arrow(part.array.__arrow_array__())
    if getattr(part, "nlevels", 1) > 1 or not (storage or isinstance(part.dtype, numpy.dtype)):
        return pandas.util.hash_pandas_object(part, index=False).to_numpy().tobytes()
    cells = numpy.asarray(part)
    if cells.dtype.kind == "O" and pandas.api.types.infer_dtype(cells) == "string":
        return str(hash(tuple(cells.tolist()))).encode()  # Each string keeps its hash.
    return cells.tobytes()


class Sources:
    """Describes new tables in terms of the datasets of the set-up, and builds them from such descriptions.

    Args:
        objects: The objects of the set-up by their paths.
    """

    def __init__(self, objects: Mapping[str, Any]) -> None:
        found = {path: value for path, value in objects.items() if is_table(value)}
        self._initial = {id(value): value for value in found.values()}
        datasets = {path: value for path, value in found.items() if _find_base(type(value)) == _DATASET}
        self._tables = {path: each.data for path, each in datasets.items() if "_data" in vars(each)}
        self._transforms = {path: datasets[path].format["format_kwargs"].get("transform") for path in self._tables}
        self._rows: MutableMapping[Any, tuple[int, Any]] = WeakIdKeyDictionary()
        """The result of `_describe_rows` for each table that has been seen. Such a table never changes."""

    def is_initial(self, value: object) -> bool:
        """Return whether the set-up has created a table."""
        return id(value) in self._initial

    def is_small(self, value: Any) -> bool:
        """Return whether a table is within `MAX_DATA_BYTES`."""
        return self.count_bytes(value) <= MAX_DATA_BYTES

    def count_bytes(self, value: Any) -> float:
        """Return the size that counts against `MAX_DATA_BYTES`, which is infinite if a table has no copy at all."""
        if (name := _name_class(type(value))) == _SPLITS:  # Each split counts by itself.
            return 0
        if name == _DATASET and "_data" in vars(value) and not value.list_indexes():
            # An index counts as one byte, because a shuffle is common and is far smaller than its table.
            num_indices = len(value) if value._indices is not None else 0
            return num_indices + (self._get_rows(value.data)[0] if num_indices <= MAX_DATA_BYTES else 0)
        if name in (_FRAME, _SERIES):
            rows = value.iloc[_spread(len(value))]
            size = sys.modules["numpy"].sum(rows.memory_usage(deep=True, index=False))
            return int(size) * len(value) // max(len(rows), 1)
        return float("inf")

    def list_parts(self, value: Any) -> list[Any]:
        """Return the other objects that a copy needs: the splits of a dict, or a transform that training has set."""
        if is_splits(value):
            return list(value.values())
        options = value.format["format_kwargs"].values() if _find_base(type(value)) == _DATASET else ()
        return [option for option in options if all(option is not each for each in self._transforms.values())]

    def describe(self, value: Any, *, has_format: bool = True) -> list[Any]:
        """Return the arguments of `build` as plain data, for a table within `MAX_DATA_BYTES`."""
        if (name := _name_class(type(value))) == _SPLITS:
            return [name, {str(split): dataset for split, dataset in value.items()}]
        if name != _DATASET:
            return [name, _describe_frame(value)]
        indices = None
        if value._indices is not None:
            dtype = "int32" if len(value.data) < 2**31 else "int64"
            indices = torch.from_numpy(value._indices.column(0).to_numpy().astype(dtype))
        form, source = dict(value.format) if has_format else {}, None
        if (transform := form.get("format_kwargs", {}).get("transform")) is not None:
            source = next((path for path, each in self._transforms.items() if each is transform), None)
            form["format_kwargs"] = form["format_kwargs"] if source is None else {}
        return [name, [self._get_rows(value.data)[1], indices, value._fingerprint, form, source]]

    def build(self, name: str, parts: Any) -> Any:
        """Invert `describe`. Raises LookupError if this process lacks the library or a dataset of the set-up."""
        if name == _SPLITS:
            return sys.modules["datasets"].DatasetDict(parts)
        if name != _DATASET:
            return _build_frame(name, *parts)
        datasets, arrow = sys.modules["datasets"], sys.modules["pyarrow"]
        (schema, columns), indices, fingerprint, form, source = parts
        features = datasets.Features.from_arrow_schema(arrow.ipc.read_schema(arrow.py_buffer(to_bytes(schema))))
        if indices is not None:
            indices = datasets.table.InMemoryTable(arrow.table({"indices": indices.numpy().astype("uint64")}))
        table = self._build_rows(dict(zip(features, columns, strict=True)))
        info = datasets.DatasetInfo(features=features)
        dataset = datasets.Dataset(table, info, indices_table=indices, fingerprint=fingerprint)
        if form:
            dataset.set_format(**form | ({"format_kwargs": {"transform": self._transforms[source]}} if source else {}))
            dataset._fingerprint = fingerprint  # It names the cache files of the next `map`.
        return dataset

    @cached_property
    def _spans(self) -> dict[object, list[list[Any]]]:
        """By `_locate`: the path, the column, the first row, the offset in the memory and the length of each span."""
        spans: dict[object, list[list[Any]]] = {}
        for path, table in self._tables.items():
            for name, column in zip(table.column_names, table.columns, strict=True):
                row = 0
                for chunk in column.iterchunks():
                    known = spans.setdefault(_locate(chunk), [])
                    last: list[Any] = known[-1] if known else ["", "", 0, 0, 0]
                    if [*last[:2], last[2] + last[4], last[3] + last[4]] == [path, name, row, chunk.offset]:
                        last[4] += len(chunk)
                    else:
                        known.append([path, name, row, chunk.offset, len(chunk)])
                    row += len(chunk)
        return spans

    def _get_rows(self, table: Any) -> tuple[int, Any]:
        if table not in self._rows:
            self._rows[table] = self._describe_rows(table)
        return self._rows[table]

    def _describe_rows(self, table: Any) -> tuple[int, Any]:
        """Return the size of the new values, and unless that is too large, the schema and the pieces of each column.

        A piece is either a tensor with new values, or the path, length, column, first row and row count of a source.
        """
        size, columns = 0, []
        for column in table.columns:
            pieces: list[Any] = []
            for chunk in filter(len, column.iterchunks()):
                last = pieces[-1] if pieces else None
                if (piece := self._find_rows(chunk)) is None:
                    if (size := size + chunk.nbytes) > MAX_DATA_BYTES:
                        return size, None
                    pieces += [] if type(last) is list else [[]]
                    pieces[-1].append(chunk)
                elif type(last) is tuple and (*last[:3], last[3] + last[4]) == piece[:4]:
                    pieces[-1] = (*last[:4], last[4] + piece[4])
                else:
                    pieces.append(piece)
            columns.append((column.type, pieces or [[]]))
        stored = [[_write_arrow(p, kind) if type(p) is list else p for p in pieces] for kind, pieces in columns]
        return size, [from_bytes(table.schema.serialize().to_pybytes()), stored]

    def _find_rows(self, chunk: Any) -> tuple[str, int, str, int, int] | None:
        for path, name, row, offset, length in self._spans.get(_locate(chunk), ()):
            if offset <= chunk.offset <= offset + length - len(chunk):
                return path, len(self._tables[path]), name, row + chunk.offset - offset, len(chunk)
        return None

    def _build_rows(self, columns: Mapping[str, list[Any]]) -> Any:
        """Join the pieces with the library's own tables, so that the rows of a mapped file stay in that file."""
        module = sys.modules["datasets"].table

        def read(name: str, piece: Any) -> Any:
            if isinstance(piece, Tensor):
                rows = sys.modules["pyarrow"].ipc.open_stream(to_bytes(piece)).read_all()
                return module.InMemoryTable(rows.rename_columns([name]))
            path, length, column, start, count = piece
            if len(table := self._tables[path]) != length:
                raise OtherSourceError(path)
            return table.select([column]).rename_columns([name]).slice(start, count)

        parts = [module.concat_tables([read(name, piece) for piece in pieces]) for name, pieces in columns.items()]
        return module.concat_tables(parts, axis=1)


current: Callable[[], Sources | None] = weakref.ref(Sources({}))
"""A weak reference to the sources of the latest training call, whose transforms may lead to its model."""


def get_current() -> Sources:
    """Return the sources of the training call, for the records of its loaders."""
    return current() or Sources({})


def _locate(chunk: Any) -> object:
    return chunk.type.id, *(buffer.address for buffer in chunk.buffers() if buffer is not None)


def _write_arrow(chunks: list[Any], kind: Any) -> Tensor:
    return from_bytes(_serialize_arrow(sys.modules["pyarrow"].chunked_array(chunks, kind)).to_pybytes())


def _serialize_arrow(values: Any) -> Any:
    arrow = sys.modules["pyarrow"]
    table, sink = arrow.table({"values": values}), arrow.BufferOutputStream()
    with arrow.ipc.new_stream(sink, table.schema) as writer:
        writer.write_table(table)
    return sink.getvalue()


def _describe_frame(value: Any) -> list[Any]:
    columns = value.items() if value.ndim == 2 else [(value.name, value)]
    # The keys have the labels, by which a credential is recognized.
    values = {f"{index}_{label}": _describe_values(column) for index, (label, column) in enumerate(columns)}
    labels = _describe_axis(value.columns) if value.ndim == 2 else value.name
    return [values, _describe_axis(value.index), labels, value.attrs]


def _describe_axis(axis: Any) -> list[Any]:
    if isinstance(axis, sys.modules["pandas"].RangeIndex):
        return [list(axis.names), range(axis.start, axis.stop, axis.step)]
    return [list(axis.names), [_describe_values(axis.get_level_values(level)) for level in range(axis.nlevels)]]


def _describe_values(values: Any) -> list[Any]:
    dtype = values.dtype
    if isinstance(dtype, sys.modules["numpy"].dtype):
        return [str(dtype), values.tolist() if dtype.kind == "O" else values.to_numpy(copy=True)]
    if isinstance(dtype, sys.modules["pandas"].CategoricalDtype):
        return ["category", values.array.codes.copy(), _describe_values(dtype.categories), dtype.ordered]
    return [str(dtype), values.to_numpy(dtype=object, na_value=None).tolist()]


def _build_frame(name: str, values: Mapping[str, Any], index: Any, labels: Any, attrs: Any) -> Any:
    pandas = sys.modules["pandas"]
    columns = [_build_values(*each) for each in values.values()]
    if name == _SERIES:
        built = columns[0].rename(labels)
    else:
        built = pandas.DataFrame(dict(enumerate(columns)))
        built.columns = _build_axis(*labels)
    built.index, built.attrs = _build_axis(*index), attrs
    return built


def _build_axis(names: list[Any], levels: Any) -> Any:
    pandas = sys.modules["pandas"]
    if type(levels) is range:
        return pandas.Index(levels, name=names[0])
    arrays = [_build_values(*each) for each in levels]
    if len(arrays) > 1:
        return pandas.MultiIndex.from_arrays(arrays, names=names)
    return pandas.Index(arrays[0], dtype=arrays[0].dtype).rename(names[0])


def _build_values(dtype: str, values: Any, categories: Any = None, is_ordered: bool = False) -> Any:
    pandas = sys.modules["pandas"]
    if categories is not None:
        return pandas.Series(pandas.Categorical.from_codes(values, _build_values(*categories), is_ordered))
    return pandas.Series(sys.modules["numpy"].fromiter(values, object) if type(values) is list else values, dtype=dtype)


def replace_rows(value: Any, other: Any) -> None:
    """Give a table the rows of another one of its class in place, because a loader refers to it. Its format stays."""
    if _find_base(type(value)) == _DATASET:
        value._data, value._indices, value._fingerprint = other.data, other._indices, other._fingerprint
        value.info.features = other.features
    else:
        value._update_inplace(other)


def list_sample(value: Any) -> Iterator[Any]:
    """Yield the shape of a table and the cells of a few rows, without running its transform."""
    if is_splits(value):
        yield from (cell for dataset in value.values() for cell in list_sample(dataset))
        return
    yield from value.shape
    if _find_base(type(value)) != _DATASET:
        yield from value.iloc[_spread(len(value))].to_numpy(dtype=object).flat
        return
    for row in _spread(len(value)):
        index = row if value._indices is None else value._indices.column(0)[row].as_py()
        yield from value.data.table.slice(index, 1).to_pylist()[0].values()


def _spread(length: int) -> list[int]:
    return list(range(0, length, length // _SAMPLED_ROWS + 1))
