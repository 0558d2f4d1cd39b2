"""Parses and formats Kubernetes resource quantities such as `500m`, `2`, `4Gi` and `1e3`."""

from __future__ import annotations

import re
from collections.abc import Mapping
from decimal import Decimal

_PATTERN = re.compile(r"^([+-]?[0-9.]+)(?:([KMGTPE]i)|([numkMGTPE])|([eE][+-]?[0-9]{1,30}))?$")
_BINARY: dict[str, int] = {f"{prefix}i": 1 << (10 * power) for power, prefix in enumerate("KMGTPE", start=1)}
_MAX_EXPONENT = 18
"""The largest exponent of a Kubernetes quantity."""
_DECIMAL = {"n": -9, "u": -6, "m": -3, "k": 3, "M": 6, "G": 9, "T": 12, "P": 15, "E": 18}


def parse(value: object) -> Decimal | None:
    """Return the value of a quantity, or None if it is invalid, as it can be in an object stored under an older CRD."""
    match = _PATTERN.match(str(value).strip()) if isinstance(value, str | int | float) else None
    if match is None or match[1].count(".") > 1 or not any(c.isdigit() for c in match[1]):
        return None
    number = Decimal(match[1])
    binary = match[2]
    decimal = match[3]
    exponent = match[4]
    if binary:
        return number * _BINARY[binary]
    if decimal:
        return number.scaleb(_DECIMAL[decimal])
    if exponent and abs(int(exponent[1:])) > _MAX_EXPONENT:
        return None
    return number.scaleb(int(exponent[1:])) if exponent else number


def format_mebibytes(size: int) -> str:
    """Format a number of bytes in Mi, rounded down but at least 1Mi."""
    return f"{max(1, size >> 20)}Mi"


def parse_amounts(resources: Mapping[str, object]) -> dict[str, Decimal]:
    """Return the positive quantities of a resource list, such as a container's requests."""
    return {name: amount for name, value in resources.items() if (amount := parse(value)) and amount > 0}
