"""Fits a program's metrics into the limits of a report, which keep the job's status small."""

from __future__ import annotations

import logging
import math
import os
import zlib
from collections.abc import Mapping

from disttrain_contract.history import MAIN_METRIC_VARIABLE, SENT_BYTES_METRIC
from disttrain_contract.messages import EVAL_LOSS_NAMES, MAX_METRIC_NAME, MAX_METRICS

logger = logging.getLogger(__name__)

_OWN_METRICS = ("loss", *EVAL_LOSS_NAMES, SENT_BYTES_METRIC, "epsilon", "delta")
_LISTED = 5


class MetricSelector:
    """Selects the metrics of each report, and warns the first time that some do not fit."""

    def __init__(self) -> None:
        self._has_warned = False

    def select(self, values: Mapping[str, float], ranking: str | None = None) -> dict[str, float]:
        """Return the finite values that fit, in their order.

        The metric of a search, the one that ranks evaluations and the runtime's own come before the first of the rest.
        """
        finite = {name: value for name, value in values.items() if math.isfinite(value)}
        if len(finite) > MAX_METRICS:
            preferred = {os.environ.get(MAIN_METRIC_VARIABLE), ranking, *_OWN_METRICS}
            dropped = sorted(finite, key=lambda name: name not in preferred)[MAX_METRICS:]
            for name in dropped:
                del finite[name]
            self._warn(dropped)
        return {shorten_name(name): value for name, value in finite.items()}

    def _warn(self, dropped: list[str]) -> None:
        if self._has_warned:
            return
        self._has_warned = True
        names = ", ".join(map(shorten_name, dropped[:_LISTED]))
        if len(dropped) > _LISTED:
            names += f" and {len(dropped) - _LISTED} more"
        logger.warning("the job's status holds at most %d metrics, so only its history has %s", MAX_METRICS, names)


def shorten_name(name: str) -> str:
    """Return a name within the limit. A checksum keeps two long names apart that begin alike."""
    if len(name) <= MAX_METRIC_NAME:
        return name
    return f"{name[: MAX_METRIC_NAME - 9]}~{zlib.crc32(name.encode(errors='replace')):08x}"
