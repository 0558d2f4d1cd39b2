"""Adapts the options of `disttrain run` to this machine, so that a line written for a cluster runs with `--local`.

This covers the options that are no field of the job, or that mean something else here. `adapt` handles the fields.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from disttrain.sdk.run.options import MAX_UPLOAD_BYTES, JobOptions, parse_secret


@dataclass(frozen=True, slots=True, kw_only=True)
class LocalOptions:
    """Options that apply to this machine.

    Attributes:
        options: The options.
        environment: Variables to set before the run.
        notices: The differences from a run on a cluster, for the user.
    """

    options: JobOptions
    environment: Mapping[str, str]
    notices: tuple[str, ...]


def adapt_options(options: JobOptions, gpus: Sequence[str], *, detach: bool) -> LocalOptions:
    """Return the options for a local run.

    Args:
        options: The options as given.
        gpus: The machine's GPUs, as entries of CUDA_VISIBLE_DEVICES.
        detach: Whether --detach was given.

    Raises:
        BadInput: A Secret is malformed.
    """
    unused = {
        "--storage-size": options.storage_size,
        "--storage-class": options.storage_class,
        "--access-mode": options.access_mode,
        "--claim": options.claim,
        "--include": options.include,
        "--exclude": options.exclude,
        "--max-upload-size": options.max_upload_bytes != MAX_UPLOAD_BYTES,
    }
    notices = []
    environment = {}
    if ignored := [name for name, value in unused.items() if value]:
        notices.append(f"a local run uploads nothing and has no claim, so it ignores {', '.join(ignored)}")
    if detach:
        notices.append("a local run stays in the foreground despite --detach; use nohup or tmux to leave it running")
    whole = [name for name, keys in map(parse_secret, options.secrets) if not keys]
    notices += [f"Secret {name} is not read; the workers get the variables of your shell instead" for name in whole]
    if options.gpus is not None:
        wanted = options.gpus * (options.workers or 1)
        if wanted > len(gpus):
            outcome = f"has {len(gpus)} for all of them" if gpus else "has none, so they train on the CPU"
            notices.append(f"--gpus asks for {wanted} in total for the workers, but this machine {outcome}")
        elif options.workers is not None or options.filename is None:  # Otherwise the file has the number of workers.
            environment["CUDA_VISIBLE_DEVICES"] = ",".join(gpus[:wanted])
    adapted = replace(
        options,
        gpus=None,
        secrets=tuple(secret for secret in options.secrets if secret not in whole),
        storage_size=None,
        storage_class=None,
        access_mode=None,
        claim=None,
    )
    return LocalOptions(options=adapted, environment=environment, notices=tuple(notices))
