"""Decides whether a start continues a state, takes new settings, begins again or is refused. Does no I/O.

A state continues only the training that has written it. `decide_start` compares the `Origin` of the two, for every
client and every source. It is asked with the record of a call, to choose a directory on the volume, and again with the
state that is being loaded. Only then are the settings of a framework's optimizer known.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Collection, Mapping
from dataclasses import asdict, dataclass, field, replace
from enum import Enum
from pathlib import PurePath

import xxhash

from disttrain_runtime.rank.input_files import Inputs, explain_settings, list_edited_configurations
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
_OPTIMIZER, LAYERS = "the optimizer", "the layers"
_ATTRIBUTE = re.compile(r"(?:model|data)\.")
"""Lightning's modules keep settings beside statistics and anything else."""
_MIN_MEASURED_DIGITS = 7
_MEASURED_TOLERANCE = 0.1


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


class Chooser(str, Enum):
    """What may give a call other settings in each start."""

    NOTHING = "None"
    """Nothing shows that the script trains more than once."""
    LOOP = "Loop"
    """The call is in a `for` whose variable names it, as a fold or as a trial of the script's own search."""
    UNNAMED_LOOP = "UnnamedLoop"
    """The call is in another loop, which may fetch trials or only retry. No edit of a file is attributed to it."""
    SEARCH = "Search"
    """A library for searches drives the script."""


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
        chooser: What may have chosen the settings of this start.
        has_warmed_up: Whether the set-up has run an optimizer, as a search for the learning rate does.
        is_trial: Whether a library for searches has called the code that trains, and will be told its score.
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
    chooser: Chooser = Chooser.LOOP
    has_warmed_up: bool = False
    is_trial: bool = False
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
        doubt: A noun phrase for other values of which only the repeated steps can show whether they reach the result.
    """

    decision: Decision = Decision.CONTINUE
    change: str = ""
    has_edited_settings: bool = False
    doubt: str = ""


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
    may_draw = start.chooser in (Chooser.SEARCH, Chooser.UNNAMED_LOOP)
    files = sorted({*_list_edited_modules(saved, start), *(PurePath(path).name for path in explained)})
    is_edited_job = saved.code_id != start.code_id or (saved.run and start.run and saved.run != start.run)
    # An update asks to continue from an earlier job too.
    may_continue = saved.job_uid == start.job_uid or allows_changes or start.code_id != start.job_uid
    if start.is_trial and may_continue and (drawn := _list_drawn(names, saved, start, is_explained=bool(explained))):
        # Whoever asks a search to continue has not chosen its draws, which it would credit with this state's score.
        return Verdict(decision=Decision.BEGIN_AGAIN, change=_describe_settings(drawn))
    if saved.job_uid != start.job_uid:
        # A count may follow from the number of ranks in any way.
        differs = files or any(name in fractions or not (is_resized and saved.world_size) for name in names)
        decision = Decision.REFUSE if differs else Decision.CONTINUE
        if may_continue:
            decision = Decision.TAKE_SETTINGS
    elif is_edited_job or (is_task and (files or changes)):
        decision = Decision.TAKE_SETTINGS
    elif may_draw and (drawn := _list_drawn(names, saved, start, is_explained=bool(explained))):
        # An edit or a resize at the same time does not explain them.
        return Verdict(decision=Decision.BEGIN_AGAIN, change=_describe_settings(drawn))
    elif files:
        decision = Decision.TAKE_SETTINGS
    elif is_resized:  # An elastic job must not start over because it computes a setting from its size.
        decision = Decision.CONTINUE
    elif is_finished:
        is_other = any(not _is_measured(name, saved, start) for name in names)
        decision = Decision.BEGIN_AGAIN if is_other else Decision.CONTINUE
    else:
        return _decide_unexplained(names, fractions, saved, start)
    change = _describe_change(
        files, names + _list_node_settings(saved, start), is_updated=is_update(saved.code_id, start.code_id)
    )
    return Verdict(decision=decision, change=change, has_edited_settings=bool(explained))


def _decide_unexplained(names: list[str], fractions: Collection[str], saved: Origin, start: Origin) -> Verdict:
    """Decide about the restart of an unfinished call whose code, ranks and numbers in files have not changed."""
    drawn = _list_drawn(names, saved, start, is_explained=False)
    files: list[str] = []
    doubts: list[str] = []
    if edited := list_edited_configurations(saved.input_files, start.input_files):
        files = [PurePath(path).name for path in edited if any(name not in fractions for name in drawn)]
        drawn = [name for name in drawn if name in fractions or name == _OPTIMIZER]
    if start.chooser is Chooser.NOTHING:  # These may as well have been generated or measured.
        doubts = [name for name in drawn if _ATTRIBUTE.match(name) or name not in (*fractions, _OPTIMIZER, LAYERS)]
    if drawn != doubts:
        return Verdict(decision=Decision.BEGIN_AGAIN, change=_describe_settings(drawn))
    others = [name for name in names if _may_reach_result(name) and name not in doubts]
    change = _describe_change(files, others + _list_node_settings(saved, start), is_updated=False)
    return Verdict(change=change, doubt=_describe_settings(doubts))


def _list_node_settings(saved: Origin, start: Origin) -> list[str]:
    """They are reported, because other loader workers draw other random numbers."""
    return list(filter(_OF_THE_NODE.search, _list_changes(saved, start)))


def _may_reach_result(name: str) -> bool:
    """The others go unreported, so that the repeated steps show it if one of them does."""
    return bool(_NAMES_A_METHOD.search(name) or not _MAY_BE_GENERATED.search(name))


def _list_drawn(names: list[str], saved: Origin, start: Origin, *, is_explained: bool) -> list[str]:
    """Return the changed settings that may make a restart another training, given whether edits explain fractions."""
    drawn = []
    for name in filter(_may_reach_result, names):
        pair = saved.all_settings.get(name, ""), start.all_settings.get(name, "")
        is_fraction = name in start.hyperparameters or _is_fraction(*pair)
        # A count may follow from the number of ranks in any way.
        follows_ranks = saved.world_size != start.world_size and _parse_numbers(*pair) and not is_fraction
        if not ((is_fraction and is_explained) or follows_ranks or _may_vary(name, saved, start)):
            drawn.append(name)
    return drawn


def _describe_change(files: list[str], settings: list[str], *, is_updated: bool) -> str:
    if is_updated:
        return "the update of the code"
    if files:
        return f"the edit of {summarize_names(files)}"
    return _describe_settings(settings)


def _describe_settings(names: list[str]) -> str:
    return f"settings that have changed ({summarize_names(names)})" if names else ""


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


def _may_vary(name: str, saved: Origin, start: Origin) -> bool:
    """Return whether a restart continues with another value, although no edit of a file explains it."""
    is_own_length = start.chooser is Chooser.NOTHING and _LENGTH.search(name)  # As from the time that remains.
    return bool(_MAY_VARY.search(name) or is_own_length or _is_measured(name, saved, start))


def _is_measured(name: str, saved: Origin, start: Origin) -> bool:
    """Return whether the set-up has measured a fraction again, such as a statistic of a sample or the best rate."""
    pair = saved.all_settings.get(name, ""), start.all_settings.get(name, "")
    if start.chooser is Chooser.SEARCH or not _is_fraction(*pair):
        return False
    has_many_digits = all(len(re.sub(r"e.*|\D", "", text).strip("0")) >= _MIN_MEASURED_DIGITS for text in pair)
    return has_many_digits and (start.has_warmed_up or math.isclose(*map(float, pair), rel_tol=_MEASURED_TOLERANCE))
