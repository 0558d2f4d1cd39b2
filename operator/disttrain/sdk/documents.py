"""Parse YAML and JSON the way kubectl does.

PyYAML implements YAML 1.1, in which `1e-5` is a string, `2030-01-01` is a date and `1:30` is the number 90. This module
replaces those rules so that a job file means the same to the SDK and to kubectl.
"""

from __future__ import annotations

import json
import math
import re
from typing import Any

import yaml
from typing_extensions import override

_FLOAT = re.compile(
    r"^[-+]?(([0-9][0-9_]*\.[0-9_]*|\.[0-9_]+)([eE][-+]?[0-9]+)?|[0-9][0-9_]*[eE][-+]?[0-9]+|\.(inf|Inf|INF))$"
    r"|^\.(nan|NaN|NAN)$"
)
_INT = re.compile(r"^[-+]?(0b[01_]+|0x[0-9a-fA-F_]+|0o[0-7_]+|[0-9][0-9_]*)$")
_NUMBER_PATTERNS = {"tag:yaml.org,2002:float": _FLOAT, "tag:yaml.org,2002:int": _INT}


class _Loader(yaml.SafeLoader):
    """A safe loader without timestamps and with kubectl's rules for numbers."""

    yaml_implicit_resolvers = {
        first: [
            (tag, value)
            for tag, value in known
            if not tag.endswith((":timestamp", ":value")) and tag not in _NUMBER_PATTERNS
        ]
        for first, known in yaml.SafeLoader.yaml_implicit_resolvers.items()
    }
    bool_values = yaml.SafeLoader.bool_values | {"y": True, "n": False}

    @override
    def construct_mapping(self, node: yaml.MappingNode, deep: bool = False) -> dict[Any, Any]:
        self.flatten_mapping(node)
        for key, _ in node.value:  # JSON has only string keys.
            key.tag = "tag:yaml.org,2002:str"
        return super().construct_mapping(node, deep)


class _Dumper(yaml.SafeDumper):
    """Also quotes the strings that only kubectl would read as numbers or booleans."""


for _class in (_Loader, _Dumper):
    _class.add_implicit_resolver("tag:yaml.org,2002:bool", re.compile("^[yYnN]$"), list("yYnN"))
    for _tag, _pattern in _NUMBER_PATTERNS.items():
        _class.add_implicit_resolver(_tag, _pattern, list("-+.0123456789"))


def _construct_number(loader: _Loader, node: yaml.ScalarNode) -> Any:
    """Construct a number, or keep the scalar as a string if it only resembles one, such as `0x_` or `1234e567`."""
    make = loader.construct_yaml_int if node.tag.endswith(":int") else loader.construct_yaml_float
    try:
        value = make(node)
    except ValueError:
        return int(node.value) if node.value.isdecimal() else node.value  # 08 is not octal.
    return value if math.isfinite(value) or node.value.lstrip("+-").startswith(".") else node.value


for _tag in _NUMBER_PATTERNS:
    _Loader.add_constructor(_tag, _construct_number)


def load_all(text: str) -> list[Any]:
    """Return the non-empty documents in the text. Raises yaml.YAMLError if it is malformed."""
    if text.lstrip().startswith("{"):
        try:
            return [json.loads(text)]  # JSON may be indented with tabs, which YAML forbids.
        except ValueError:
            pass
    return [value for value in yaml.load_all(text, Loader=_Loader) if value is not None]


def dump(document: Any, *, explicit_start: bool = False) -> str:
    """Return YAML that kubectl and `load_all` read back unchanged."""
    return str(yaml.dump(document, Dumper=_Dumper, sort_keys=False, explicit_start=explicit_start))
