"""Parses YAML and JSON the way kubectl does, within limits on nesting and aliases.

libyaml decodes and parses the text. kubectl's parser is a port of it, so both accept the same syntax, in UTF-8 or
UTF-16. PyYAML's rules for values differ from kubectl's: `1e-5` would be a string, `2030-01-01` a date and `1:30` the
number 90. This module therefore builds the values from the parser's events, and counts them before an alias can
multiply them.
"""

from __future__ import annotations

import base64
import json
import logging
import math
import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import yaml

from disttrain.sdk.errors import BadInput
from disttrain.sdk.user_files import MAX_BYTES, describe_encoding_error, shorten

logger = logging.getLogger(__name__)

MAX_DEPTH = 100
MAX_VALUES = 100_000
"""The limit on the keys, values, lists and maps of a file. An alias counts as all that it stands for."""
_MAX_WARNINGS = 10
_MAX_NUMBER_LENGTH = 400
_TAG = "tag:yaml.org,2002:"
_FLOAT = re.compile(r"^[-+]?(\.[0-9][0-9_]*|[0-9][0-9_]*(\.[0-9_]*)?)([eE][-+]?[0-9]+)?$")
_INT = re.compile(r"^[-+]?(0[bB][01_]+|0[xX][0-9a-fA-F_]+|0[oO][0-7_]+|[0-9][0-9_]*)$")
_NON_FINITE = re.compile(r"[-+]?\.(inf|Inf|INF)|\.(nan|NaN|NAN)")
_WORDS: dict[str, bool | None] = {
    spelling: value
    for value, words in ((True, "y yes true on"), (False, "n no false off"), (None, "null ~ "))
    for word in words.split(" ")
    for spelling in (word, word.title(), word.upper())
}
_PASTED = {
    b"```": "remove the lines with ``` that Markdown puts around code",
    "\N{NO-BREAK SPACE}".encode(): "the file has no-break spaces, as from a web page; replace them with plain spaces",
    b"\t": "YAML is indented with spaces, not with tabs",
}
"""The likely causes of a syntax error that are hard to see."""
# A PyYAML that was built without libyaml differs only in that it refuses some tabs.
_Parser: Any = getattr(yaml, "CBaseLoader", yaml.BaseLoader)


class _Dumper(yaml.SafeDumper):
    """Also quotes the strings that only kubectl would read as numbers or booleans."""


_Dumper.add_implicit_resolver(f"{_TAG}bool", re.compile("^[yYnN]$"), list("yYnN"))
_Dumper.add_implicit_resolver(f"{_TAG}int", _INT, list("-+0123456789"))
_Dumper.add_implicit_resolver(f"{_TAG}float", _FLOAT, list("-+.0123456789"))


def dump(document: Any, *, explicit_start: bool = False) -> str:
    """Return YAML that kubectl and `load_all` read back unchanged."""
    return str(yaml.dump(document, Dumper=_Dumper, sort_keys=False, explicit_start=explicit_start))


def load_all(data: bytes, name: str, *, as_text: bool = False) -> list[Any]:
    """Return the non-empty documents of a file, and log a warning for each key that occurs twice.

    Args:
        data: The content of the file.
        name: The file's name, for messages.
        as_text: Whether each value is returned as the text that was typed. No warning is logged then.

    Raises:
        BadInput: The file is malformed, or exceeds a limit.
    """
    builder = _Builder(name, as_text)
    try:
        documents = builder.build_documents(_parse(data))
    except yaml.reader.ReaderError as error:
        raise describe_encoding_error(name, data, error.position) from error
    except yaml.MarkedYAMLError as error:
        hint = next((hint for mistake, hint in _PASTED.items() if mistake in data), "")
        raise BadInput(f"{name} is not valid YAML: {_locate(error.problem_mark)}{error.problem}", hint=hint) from error
    except UnicodeDecodeError as error:
        raise BadInput(f"{name} is not valid YAML: a tag has an invalid escape sequence") from error
    if not as_text:
        for warning in builder.warnings[:_MAX_WARNINGS]:
            logger.warning("warning: %s", warning)
    return documents


def _parse(data: bytes) -> Iterator[yaml.Event]:
    """Return the events of a file. JSON has a parser of its own, because YAML lacks its pairs of surrogates."""
    try:
        document = json.loads(
            data, object_pairs_hook=tuple, parse_int=str.encode, parse_float=str.encode, parse_constant=str.encode
        )
    except ValueError, RecursionError:
        events: Iterator[yaml.Event] = yaml.parse(data, Loader=_Parser)
        return events
    return _list_json_events(document)


def _list_json_events(value: Any) -> Iterator[yaml.Event]:
    """Yield the events of a JSON value in which an object is a tuple of pairs, and a number is its text as bytes."""
    if isinstance(value, tuple):
        yield yaml.MappingStartEvent(None, None, True)
        for key, inner in value:
            yield from _list_json_events(key)
            yield from _list_json_events(inner)
        yield yaml.MappingEndEvent()
    elif isinstance(value, list):
        yield yaml.SequenceStartEvent(None, None, True)
        for inner in value:
            yield from _list_json_events(inner)
        yield yaml.SequenceEndEvent()
    elif isinstance(value, str):  # As in kubectl, half of a pair of surrogates becomes the replacement character.
        yield yaml.ScalarEvent(None, None, (False, True), re.sub("[\ud800-\udfff]", "\ufffd", value))
    elif isinstance(value, bytes):
        yield yaml.ScalarEvent(None, None, (True, False), value.decode())
    else:
        yield yaml.ScalarEvent(None, None, (True, False), json.dumps(value))


@dataclass(frozen=True, slots=True)
class _Anchor:
    """A value that aliases can repeat, with the values, characters and levels that each repetition adds."""

    value: Any
    values: int
    characters: int
    levels: int


class _Builder:
    """Builds the values of one file from the parser's events."""

    def __init__(self, name: str, as_text: bool) -> None:
        self._name = name
        self._as_text = as_text
        self._anchors: dict[str, _Anchor | None] = {}
        """None stands for an anchor whose value has not ended yet."""
        self._values = 0
        self._characters = 0
        self._deepest = 0
        self.warnings: list[str] = []

    def build_documents(self, events: Iterator[yaml.Event]) -> list[Any]:
        documents = []
        for event in events:
            if isinstance(event, yaml.NodeEvent):
                self._anchors.clear()
                document = self._build(event, events, 1)
                if document is not None and document != "":
                    documents.append(document)
        return documents

    def _build(self, event: Any, events: Iterator[yaml.Event], depth: int) -> Any:
        if isinstance(event, yaml.AliasEvent):
            return self._repeat(event, depth)
        values, characters, deepest = self._values, self._characters, self._deepest
        self._deepest = 0
        self._count(event, 1, len(getattr(event, "value", "")), depth)
        if event.anchor is not None:
            self._anchors[event.anchor] = None
        if isinstance(event, yaml.MappingStartEvent):
            value: Any = self._build_map(events, depth)
        elif isinstance(event, yaml.SequenceStartEvent):
            value = [self._build(item, events, depth + 1) for item in _list_children(events)]
        else:
            value = self._build_scalar(event)
        if event.anchor is not None:
            added = (self._values - values, self._characters - characters, self._deepest - depth)
            self._anchors[event.anchor] = _Anchor(value, *added)
        self._deepest = max(self._deepest, deepest)
        return value

    def _repeat(self, event: yaml.AliasEvent, depth: int) -> Any:
        name = str(event.anchor)
        if name not in self._anchors:
            raise self._describe(event, f"the alias *{shorten(name)} has no anchor", "put quotes around text with *")
        if (anchor := self._anchors[name]) is None:
            raise self._describe(event, f"the anchor &{shorten(name)} contains itself", "move the alias out of it")
        self._count(event, anchor.values, anchor.characters, depth + anchor.levels)
        return anchor.value

    def _count(self, event: yaml.Event, values: int, characters: int, depth: int) -> None:
        self._values += values
        self._characters += characters
        self._deepest = max(self._deepest, depth)
        if depth > MAX_DEPTH:
            raise self._describe(event, f"values are nested more than {MAX_DEPTH} levels deep", "use fewer levels")
        if self._values > MAX_VALUES or self._characters > MAX_BYTES:
            raise self._describe(
                event,
                f"with its aliases expanded, the file has more than {MAX_VALUES:,} values or {MAX_BYTES:,} characters",
                "use fewer aliases, and put data on a volume or in the upload",
            )

    def _build_map(self, events: Iterator[yaml.Event], depth: int) -> dict[str, Any]:
        result: dict[str, Any] = {}
        written = set()
        for event in _list_children(events):
            key = self._build_key(event, events, depth + 1)
            value = self._build(next(events), events, depth + 1)
            if key == "<<" and _is_plain(event):
                merged = self._merge(event, value)
                # In kubectl, a merge also replaces the keys above it, which the YAML standard lets win.
                if replaced := [name for name in merged if name in written]:
                    self.warnings.append(
                        f"{self._name}: {_locate(event.start_mark)}<< replaces the key {shorten(repr(replaced[0]))} "
                        "above it, as in kubectl. To keep that value, move << to the top of its map"
                    )
                result |= merged
                continue
            if key in written:
                self.warnings.append(
                    f"{self._name}: {_locate(event.start_mark)}the key {shorten(repr(key))} occurs twice, and only "
                    "its last value is used"
                )
            written.add(key)
            result[key] = value
        return result

    def _build_key(self, event: Any, events: Iterator[yaml.Event], depth: int) -> str:
        key = self._build(event, events, depth)
        if isinstance(key, dict | list):
            raise self._describe(event, "a key is a map or a list", "put quotes around text that begins with { or [")
        return str(getattr(event, "value", key))  # JSON has only string keys.

    def _merge(self, event: yaml.Event, value: Any) -> dict[str, Any]:
        if not isinstance(value, list):
            value = [value]
        if not all(isinstance(item, dict) for item in value):
            raise self._describe(event, "<< merges only a map or a list of maps", "write <<: *NAME")
        return {key: inner for item in reversed(value) for key, inner in item.items()}

    def _build_scalar(self, event: yaml.ScalarEvent) -> Any:
        if self._as_text:
            return event.value
        if event.tag == f"{_TAG}binary":
            try:
                return base64.b64decode(event.value).decode()
            except ValueError:
                raise self._describe(event, "!!binary is not text in base64", "write the text itself") from None
        if not _is_plain(event) and event.tag not in (f"{_TAG}int", f"{_TAG}float", f"{_TAG}bool", f"{_TAG}null"):
            return event.value
        if _NON_FINITE.fullmatch(event.value):
            raise self._describe(event, f"Kubernetes cannot store the number {event.value}", "use a finite number")
        return _parse_plain(event.value)

    def _describe(self, event: yaml.Event, problem: str, hint: str) -> BadInput:
        return BadInput(f"{self._name}: {_locate(event.start_mark)}{problem}", hint=hint)


def _list_children(events: Iterator[yaml.Event]) -> Iterator[yaml.Event]:
    """Yield the first event of each item of a list or a map, whose further events the caller consumes."""
    while not isinstance(event := next(events), yaml.CollectionEndEvent):
        yield event


def _is_plain(event: yaml.Event) -> bool:
    return isinstance(event, yaml.ScalarEvent) and event.tag is None and bool(event.implicit[0])


def _parse_plain(text: str) -> Any:
    """Return the value of a scalar without quotes. Text that only resembles a number, such as `0x_`, stays text."""
    if text in _WORDS:
        return _WORDS[text]
    if len(text) > _MAX_NUMBER_LENGTH:
        return text
    digits = text.replace("_", "")
    if _INT.fullmatch(text) and _INT.fullmatch(digits):
        if re.fullmatch(r"[-+]?0[0-7]+", digits):
            return int(digits, 8)
        if digits.lstrip("+-").isdecimal():
            return int(digits)
        return int(digits, 0)
    if _FLOAT.fullmatch(text) and math.isfinite(number := float(digits)):
        return number
    return text


def _locate(mark: Any) -> str:
    if mark is None:
        return ""
    return f"line {mark.line + 1}, column {mark.column + 1}: "
