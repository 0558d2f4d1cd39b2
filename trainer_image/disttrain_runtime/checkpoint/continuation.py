"""Decides whether a start continues a state, takes new settings, begins again or is refused. Does no I/O.

A state continues only the training that has written it. `decide_start` compares the `Origin` of the two, for every
client and every source. It is asked with the record of a call, to choose a directory on the volume, and again with the
state that is being loaded. Only then are the settings of a framework's optimizer known.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, replace
from enum import Enum
from pathlib import PurePath

import xxhash

from disttrain_runtime.rank.input_files import Inputs, explain_settings
from disttrain_runtime.run_record import REVISION_SEPARATOR, RunRecord, is_update
from disttrain_runtime.serialization.digests import summarize_names


def _match_ending(words: str) -> re.Pattern[str]:
    return re.compile(rf"(?:^|[._])(?:{words})$", re.IGNORECASE)


_RUN_NAME = _match_ending(
    "(?:run|exp|experiment|job|log|wandb|pod|node|host)_?(?:name|id|tag)|uuid|timestamp|addr|address|ip|port|pid|"
    "commit|sha"
)
"""The settings that only name a run or its process, and so cannot reach the result."""
_OF_THE_NODE = _match_ending(
    "(?:n|num_?)?(?:workers?|cpus?|cores|threads|procs?)|n_jobs|(?:cpu|core)_count|(?:gpu|device)(?:_?(?:name|id))?"
)
"""A script takes these from the node on which it runs, as with `os.cpu_count()`. They do not make another training."""
_MAY_BE_GENERATED = _match_ending(
    "name|id|uid|tag|label|run|experiment|suffix|prefix|slug|version|title|notes?|comment|description|project|group|"
    "dir|folder|path|file|filename|url|host|node|time|date|stamp|start|t0|at|seconds|elapsed|resume|checkpoint|ckpt"
)
_NAMES_A_METHOD = _match_ending("(?:optim|optimizer|scheduler|loss|criterion|act|activation|norm)_?name")
_MAY_VARY = _match_ending("seed|samples")
"""A script may take its seed from the clock and read a folder that grows. Its training is as good with either value."""
_LENGTH = _match_ending("epochs|max_steps")
_OPTIMIZER = "the optimizer"


class Decision(Enum):
    """What a start does with a state."""

    CONTINUE = "Continue"
    """Continue with the saved settings of the optimizer."""
    TAKE_SETTINGS = "TakeSettings"
    """Continue with the code and the settings of this start, as the user has asked."""
    BEGIN_AGAIN = "BeginAgain"
    """Keep the state, and train as under torchrun, because the set-up has chosen another training."""
    REFUSE = "Refuse"
    """Keep the state, and fail with `RunChanged`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Module:
    """One of the user's modules.

    Attributes:
        file: The name of its file.
        contents: A digest of its bytes.
        syntax: A digest of its code without comments, docstrings and layout, or an empty string if that is not known.
    """

    file: str = ""
    contents: str
    syntax: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Origin:
    """The job, the code and the settings of one start of a training call. What only one side has is not compared.

    Attributes:
        code_id: The `JobIdentity.code_id`.
        run: A digest of the job's command, image and variables.
        image: The digest of the image, which is not known in each start.
        world_size: The number of ranks.
        modules: The user's modules by their names.
        settings: The declared settings of the call, and those of its layers. Anything but a number is hashed.
        hyperparameters: The result of `read_hyperparameters` for the new optimizers.
        input_files: The numbers in the modules and configuration files, which tell an edit from a drawn value.
        trained_weights: A digest of the weights of a loop whose optimizers have already stepped, or else 0.
        may_search: Whether the call may be a trial of a search. See `CallIdentity.may_search`.
        is_legacy: Whether this is from a state of 0.7.0 or earlier. Its `hyperparameters` are the ones that were in
            effect, which a resize may have kept from an earlier start.
    """

    code_id: str = ""
    run: str = ""
    image: str = ""
    world_size: int = 0
    modules: Mapping[str, Module] = field(default_factory=dict)
    settings: Mapping[str, str] = field(default_factory=dict)
    hyperparameters: Mapping[str, str] = field(default_factory=dict)
    input_files: Inputs = field(default_factory=dict)
    trained_weights: int = 0
    may_search: bool = True
    is_legacy: bool = False

    @property
    def all_settings(self) -> dict[str, str]:
        """The settings and the hyperparameters."""
        return {**self.settings, **self.hyperparameters}

    @property
    def job_uid(self) -> str:
        """The UID of the job."""
        return self.code_id.partition(REVISION_SEPARATOR)[0]


@dataclass(frozen=True, slots=True, kw_only=True)
class Verdict:
    """The result of `decide_start`.

    Attributes:
        decision: What the start does.
        change: A noun phrase for the difference that can reach the result, or an empty string if none is known.
        has_edited_settings: Whether edits of files explain the new settings.
    """

    decision: Decision = Decision.CONTINUE
    change: str = ""
    has_edited_settings: bool = False


def decide_start(
    saved: Origin, start: Origin, *, allows_changes: bool = False, is_finished: bool = False, is_task: bool = False
) -> Verdict:
    """Decide what a start does with a state.

    Args:
        saved: The origin of the state.
        start: The origin of the start.
        allows_changes: Whether the user has asked to continue from an earlier job, as with `resume: Always`.
        is_finished: Whether the state is a result. The script may then have skipped it, and have gone on to a call
            that differs only in a name or a seed.
        is_task: Whether the call is the only training of its job, so that it cannot be a trial of a search.
    """
    changes = _list_changes(saved, start)
    fractions = {name: pair for name, pair in changes.items() if name in start.hyperparameters or _is_fraction(*pair)}
    explained = _explain(fractions, saved, start)
    names = [name for name in list_changed_settings(saved, start) if not (saved.is_legacy and name in fractions)]
    if start.trained_weights not in (0, saved.trained_weights):
        names = []  # The script has loaded its own checkpoint, with the settings that training had reached.
    is_resized = saved.world_size != start.world_size
    files = sorted({*_list_edited_modules(saved, start), *(PurePath(path).name for path in explained)})
    is_edited_job = saved.code_id != start.code_id or (saved.run and start.run and saved.run != start.run)
    if saved.job_uid != start.job_uid:
        # A count may follow from the number of ranks in any way.
        differs = files or any(name in fractions or not (is_resized and saved.world_size) for name in names)
        decision = Decision.REFUSE if differs else Decision.CONTINUE
        if allows_changes or start.code_id != start.job_uid:  # An update asks for that too.
            decision = Decision.TAKE_SETTINGS
    elif is_edited_job or files or (is_task and changes):
        decision = Decision.TAKE_SETTINGS
    elif is_resized:  # An elastic job must not start over because it computes a setting from its size.
        decision = Decision.CONTINUE
    elif is_finished:
        decision = Decision.BEGIN_AGAIN if names else Decision.CONTINUE
    else:
        # These go unreported, so that the repeated steps show it if one of them does reach the result.
        names = [name for name in names if _NAMES_A_METHOD.search(name) or not _MAY_BE_GENERATED.search(name)]
        # Without a search, another word or whole number has been generated, or edited in a configuration file.
        chosen = [name for name in names if start.may_search or name in fractions or name == _OPTIMIZER]
        decision = Decision.CONTINUE if all(_may_vary(name, start) for name in chosen) else Decision.BEGIN_AGAIN
    names += filter(_OF_THE_NODE.search, changes)  # Other loader workers draw other random numbers.
    change = _describe_change(files, names, is_updated=is_update(saved.code_id, start.code_id))
    return Verdict(decision=decision, change=change, has_edited_settings=bool(explained))


def _describe_change(files: list[str], settings: list[str], *, is_updated: bool) -> str:
    if is_updated:
        return "the update of the code"
    if files:
        return f"the edit of {summarize_names(files)}"
    return f"settings that have changed ({summarize_names(settings)})" if settings else ""


def list_changed_settings(saved: Origin, start: Origin) -> list[str]:
    """Return the settings that differ, other than those that follow from the run, the node or the number of ranks."""
    changes = _list_changes(saved, start).items()
    return [name for name, pair in changes if not (_OF_THE_NODE.search(name) or _is_derived(*pair, saved, start))]


def digest_run(record: RunRecord | None) -> str:
    """Return the value for `Origin.run`."""
    if record is None:
        return ""
    run = asdict(replace(record, job_uid="", image_digest=""))
    return xxhash.xxh3_64_hexdigest(json.dumps(run, sort_keys=True).encode())


def follows_size(old: float, new: float, ratio: float) -> bool:
    """Return whether a setting has changed with the ratio of two sizes, with its root or with their inverses."""
    is_count = float(old).is_integer() and float(new).is_integer()
    for factor in (ratio, 1 / ratio):
        if is_count and abs(old * factor - new) < max(factor, 1):  # The script has rounded one of them.
            return True
        if math.isclose(old * factor, new) or math.isclose(old * math.sqrt(factor), new):
            return True
    return False


def _list_changes(saved: Origin, start: Origin) -> dict[str, tuple[str, str]]:
    """Return the earlier and the new value of each setting that differs and does not name the run."""
    old, new = saved.all_settings, start.all_settings
    names = sorted(name for name in old.keys() & new if old[name] != new[name] and not _RUN_NAME.search(name))
    changes = {name: (old[name], new[name]) for name in names}
    if saved.hyperparameters and start.hyperparameters and saved.hyperparameters.keys() != start.hyperparameters.keys():
        changes[_OPTIMIZER] = "saved", "new"
    return changes


def _list_edited_modules(saved: Origin, start: Origin) -> list[str]:
    # A module may be imported later in one of the processes.
    pairs = ((saved.modules[name], start.modules[name]) for name in saved.modules.keys() & start.modules)
    return [new.file for old, new in pairs if old.contents != new.contents and (old.syntax or None) != new.syntax]


def _explain(changes: Mapping[str, tuple[str, str]], saved: Origin, start: Origin) -> list[str]:
    old, new = ({name: pair[side] for name, pair in changes.items()} for side in (0, 1))
    return explain_settings(old, new, saved.input_files, start.input_files)


def _parse_numbers(*texts: str) -> list[float]:
    """Return the values of some settings, or nothing unless all of them are finite numbers."""
    try:
        numbers = [float(text) for text in texts]
    except ValueError:
        return []
    return numbers if all(map(math.isfinite, numbers)) else []


def _is_fraction(old: str, new: str) -> bool:
    return not all(number.is_integer() for number in _parse_numbers(old, new))


def _is_derived(old: str, new: str, saved: Origin, start: Origin) -> bool:
    numbers = _parse_numbers(old, new)
    if not (numbers and saved.world_size and start.world_size) or saved.world_size == start.world_size:
        return False
    return follows_size(numbers[0], numbers[1], saved.world_size / start.world_size)


def _may_vary(name: str, start: Origin) -> bool:
    """Return whether a restart continues with another value, although no edit of a file is known to explain it."""
    # The whole numbers of a configuration file are not recorded, because they may be secrets.
    has_configuration = any(not (path.endswith(".py") or file.is_own) for path, file in start.input_files.items())
    return bool(_MAY_VARY.search(name) or (has_configuration and _LENGTH.search(name)))
