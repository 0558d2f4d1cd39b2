"""Lets the ranks agree on the files from which the script takes its settings. See `rank.input_files`.

An edit of such a file on a mounted volume changes neither the job nor its revision, and must take effect all the same.
"""

from __future__ import annotations

import json
from collections.abc import Mapping

from disttrain_runtime.distributed.group import Group
from disttrain_runtime.rank.input_files import MIXED, RECENT, describe_inputs
from disttrain_runtime.recovery.lineage import list_user_modules


def read_inputs(*, is_named: bool) -> dict[str, str]:
    """Return this rank's inputs for a training call, given `Iteration.is_named`.

    A call in a loop whose variables do not name it has none, because an edited list of trials may put another training
    in its place.
    """
    if not is_named:
        return {}
    return describe_inputs(list_user_modules().values())


def share_inputs(group: Group, own: Mapping[str, str]) -> dict[str, str]:
    """Return the inputs of rank zero, which may be the only one that reads the settings. Collective."""
    inputs: dict[str, str] = json.loads(group.broadcast_bytes(json.dumps(own).encode()))
    if not inputs:
        return inputs
    contents = {name: digest.removeprefix(RECENT) for name, digest in own.items()}
    differences = [contents.get(name, "") not in ("", digest.removeprefix(RECENT)) for name, digest in inputs.items()]
    for name, is_different in zip(list(inputs), group.all_reduce_max(differences), strict=True):
        if is_different and not inputs[name].startswith(RECENT):
            inputs[name] = MIXED
    return inputs
