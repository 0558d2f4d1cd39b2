"""Lets the ranks agree on the files from which the script takes its settings. See `rank.input_files`.

An edit of such a file on a mounted volume changes neither the job nor its revision, and must take effect all the same.
"""

from __future__ import annotations

import json
from dataclasses import asdict, replace

from disttrain_runtime.distributed.group import Group
from disttrain_runtime.rank.input_files import InputFile, Inputs, describe_inputs
from disttrain_runtime.recovery.lineage import list_user_modules


def read_inputs(*, is_named: bool) -> Inputs:
    """Return this rank's inputs for a training call, given `Iteration.is_named`.

    A call in a loop whose variables do not name it has none, because an edited list of trials may put another training
    in its place.
    """
    if not is_named:
        return {}
    return describe_inputs(list_user_modules().values())


def share_inputs(group: Group, own: Inputs) -> Inputs:
    """Return this rank's version of each input of rank zero, which may be the only one that reads it. Collective."""
    first = json.loads(group.broadcast_bytes(json.dumps({name: asdict(file) for name, file in own.items()}).encode()))
    if not first:
        return {}
    inputs = {name: own.get(name, InputFile(**fields)) for name, fields in first.items()}
    flags = [flag for name, file in inputs.items() for flag in (file.is_own, file.numbers != first[name]["numbers"])]
    agreed = group.all_reduce_max(flags)
    return {
        name: replace(file, is_own=bool(is_own), is_mixed=bool(is_mixed))
        for (name, file), is_own, is_mixed in zip(inputs.items(), agreed[::2], agreed[1::2], strict=True)
    }
