"""`Lineage`: what is known about the training that has led to a state. It travels with each snapshot and checkpoint.

A later process, even one of another job, needs it to decide how much going back would cost, how far back the first
complete state lies, and whether the user has edited the program since.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path

import xxhash

from disttrain_contract.decode import build, parse_object
from disttrain_runtime.rank.input_files import Inputs, explain_settings
from disttrain_runtime.system.user_code import is_user_module

_MAX_FILES = 200
"""Keeps the record small if a large library lies beside the script."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Lineage:
    """The history of one training call's state.

    Attributes:
        steps: How many steps have been timed, in all processes.
        seconds: Their duration.
        total_steps: The planned length of the call, or 0 if it is unknown.
        incomplete_step: The step since which the ranks have known that a recovery would lose state, or 0.
        unnamed_loss: Describes a loss that only repeated steps have shown, and that every state of the call has.
        consumes_input: Whether the steps use up their input, so that no repetition gets it again.
        loaded_step: The step of the script's own save that the set-up of the saving process had loaded, or 0.
        samples: The result of `DatasetMembers.digest_changed`.
        world_size: The number of ranks, on which each rank's samples may depend.
        job_uid: The `JobIdentity.code_id` of the ranks that have saved the state.
        run: A digest of its command, image and variables.
        code: The result of `digest_user_code`.
        input_files: The result of `share_inputs`.
        hyperparameters: The settings in effect, as `read_hyperparameters` gives them for new optimizers.
    """

    steps: int = 0
    seconds: float = 0.0
    total_steps: int = 0
    incomplete_step: int = 0
    unnamed_loss: str = ""
    consumes_input: bool = False
    loaded_step: int = 0
    samples: Mapping[str, str] = field(default_factory=dict)
    world_size: int = 0
    job_uid: str = ""
    run: str = ""
    code: Mapping[str, str] = field(default_factory=dict)
    input_files: Inputs = field(default_factory=dict)
    hyperparameters: Mapping[str, str] = field(default_factory=dict)

    def encode(self) -> str:
        """Return the text for `StateRecord.lineage`."""
        return json.dumps(asdict(self))

    @classmethod
    def decode(cls, text: str) -> Lineage:
        """Invert `encode`. A state of 0.6.0 or earlier has an empty text, and nothing is known about it."""
        return build(cls, parse_object(text or "{}"))

    def has_other_program(self, other: Lineage) -> bool:
        """Return whether the settings or the code may differ, so that the steps of the two cannot be compared."""
        common = self.code.keys() & other.code.keys()  # A module may be imported later in one of the processes.
        return self.run != other.run or any(self.code[name] != other.code[name] for name in common)

    def list_edited_files(self, old: Lineage) -> list[str]:
        """Return the files whose edits explain all hyperparameters that differ from earlier ones, if any do."""
        return explain_settings(old.hyperparameters, self.hyperparameters, old.input_files, self.input_files)


def digest_user_code() -> dict[str, str]:
    """Return a digest of each module of `list_user_modules`, by its name."""
    digests = {}
    for name, path in list_user_modules().items():
        with suppress(OSError):
            digests[name] = xxhash.xxh3_64_hexdigest(Path(path).read_bytes())
    return digests


def list_user_modules() -> dict[str, str]:
    """Return the file of each imported module in the script's folder or the working directory, by its name."""
    try:
        folders = (f"{Path(sys.path[0]).absolute()}/", f"{Path.cwd()}/")
    except OSError:  # The script has removed its working directory.
        return {}
    files = {name: getattr(module, "__dict__", {}).get("__file__") for name, module in list(sys.modules.items())}
    paths = {name: file for name, file in files.items() if isinstance(file, str) and is_user_module(name, file)}
    names = sorted(name for name, path in paths.items() if str(Path(path).absolute()).startswith(folders))
    return {name: paths[name] for name in names[:_MAX_FILES]}
