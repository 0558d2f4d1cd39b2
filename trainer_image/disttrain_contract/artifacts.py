"""The settings of `spec.inputs` and `spec.outputs`, and the version of an input that a job has fetched."""

from __future__ import annotations

import json
from dataclasses import dataclass

from disttrain_contract.decode import build

HUB_SCHEME = "hf://"
MAX_ARTIFACTS = 16
"""The limit on a job's inputs, and on its outputs."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Artifact:
    """One input or output."""

    name: str
    uri: str
    secret: str = ""
    """The name of the Secret whose keys become variables of the transfer."""
    include: tuple[str, ...] = ()
    exclude: tuple[str, ...] = ()
    revision: str = ""
    """For an input on the Hub, a branch, a tag or a commit. Empty for the default branch."""
    path: str = ""
    """For an output, a folder in the job's directory. Empty for the exported model of a task."""
    overwrite: bool = False

    @property
    def is_on_hub(self) -> bool:
        """Whether it is a repository of the Hugging Face Hub, and not a prefix in a bucket."""
        return self.uri.startswith(HUB_SCHEME)


@dataclass(frozen=True, slots=True, kw_only=True)
class InputVersion:
    """The files of an input, as the job's first pod has listed them."""

    name: str
    digest: str
    """The digest of the listing. It names the folder of the copy."""
    commit: str = ""
    files: int = 0
    bytes: int = 0


def decode_versions(text: str) -> tuple[InputVersion, ...]:
    """Parse the value of `env.INPUT_VERSIONS`."""
    return tuple(build(InputVersion, each) for each in json.loads(text))
