"""Recognizes a script after a restart, by the parts of its command line that stay the same."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Sequence
from datetime import date, timedelta
from pathlib import PurePath

from disttrain_contract.messages import Training

_RANK_ARGUMENT = re.compile(r"--(local|node|machine)[-_]rank[= ]\d+")
_TIME = re.compile(r"\d{8,}([-_T]?\d+)*|\d+([-_:T]\d\d+){2,}|\d\d:\d\d")


def remove_times(text: str) -> str:
    """Return the text without its dates and times."""
    return _TIME.sub("", text)


def remove_recent_times(text: str, today: date) -> str:
    """Return the text without its times of day and its dates of the last weeks. An older date may name a fold."""
    months = tuple(f"{today + timedelta(days):%Y%m}" for days in (-28, 0, 1))

    def keep_old_date(match: re.Match[str]) -> str:
        digits = re.sub(r"\D", "", match[0])
        return match[0] if re.fullmatch(r"(19|20)\d\d[01]\d{3}", digits) and not digits.startswith(months) else ""

    return _TIME.sub(keep_old_date, text)


def join_stable_arguments(arguments: Sequence[str]) -> str:
    """Join a script's arguments without their dates, times and ranks, which may change in a restart."""
    return remove_times(_RANK_ARGUMENT.sub("", " ".join(arguments)))


def identify_training(arguments: Sequence[str], call: int | None = None) -> Training:
    """Identify a script's own loop, or its `call`, whose number is 0 in a job without storage."""
    digest = hashlib.sha256(join_stable_arguments(arguments).encode(errors="replace")).hexdigest()[:12]
    script = remove_times(PurePath(arguments[0]).name) if arguments else ""
    return Training(script=script, key=f"loop-{digest}" if call is None else f"call-{call or digest}")
