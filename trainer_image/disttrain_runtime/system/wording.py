"""Chooses the wording of a message, because advice about images, pods and claims does not help in a local run."""

import os

from disttrain_contract import env


def is_local_run() -> bool:
    """Return whether `disttrain run --local` has started this process."""
    return os.environ.get(env.IMAGE) == env.LOCAL_IMAGE


def choose_wording(*, cluster: str, local: str) -> str:
    """Return the text that applies where this process runs."""
    return local if is_local_run() else cluster


def name_storage() -> str:
    """Return the storage that the user should check if checkpoints cannot be read or written."""
    return choose_wording(cluster="the storage behind the claim", local="the disk of the output directory")
