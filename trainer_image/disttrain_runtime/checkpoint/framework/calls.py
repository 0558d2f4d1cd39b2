"""Decides which checkpoint directory belongs to which call of `train()` or `fit()`. Does no I/O.

The position of a call in the script does not identify it, because a restarted script may skip the folds that it has
finished. Its output directory does not either, because calls may share one, and its name may contain the time. So a
call is recognized by its model and settings and by the iteration of the loops around it. Identical calls are told apart
by their order. A call that is in doubt gets a new directory, so it starts as it would under torchrun. So does one that
`decide_start` begins again.
"""

from __future__ import annotations

import itertools
import json
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace

from disttrain_contract.credentials import REDACTED, redact_text
from disttrain_contract.decode import build
from disttrain_contract.formats import LaterFormatError, encode_versioned, parse_versioned
from disttrain_contract.paths import CALL_PREFIX
from disttrain_runtime.checkpoint.continuation import (
    Chooser,
    Decision,
    Module,
    Origin,
    Verdict,
    decide_start,
    list_changed_settings,
)
from disttrain_runtime.errors import ForeignCheckpointError
from disttrain_runtime.rank.identity import join_stable_arguments, remove_times
from disttrain_runtime.rank.input_files import Inputs, explain_settings, list_changed_files, list_edited_configurations
from disttrain_runtime.run_record import REVISION_SEPARATOR
from disttrain_runtime.serialization.digests import summarize_names
from disttrain_runtime.system.hashing import TextHasher, list_hashes, open_hashes, seal_hashes
from disttrain_runtime.system.hashing import hash_description as hash_description

WEIGHTS_VERSION = 1
"""The version of `LoopEntry.weights`. A new one needs a case in `LoopEntry.has_same_weights`."""
_MIN_DRAWN_SEED_DIGITS = 10


@dataclass(frozen=True, slots=True, kw_only=True)
class LoopEntry:
    """The initial conditions of a script's own loop.

    It has no declared settings, and any of these may change in a restart.

    Attributes:
        run: A hash of the job, its revision, its image and its variables.
        callers: A hash of the lines of the script that have led to the loop.
        is_named: Whether `CallIdentity.iteration` tells the iterations of the loops around this one apart.
        is_repeated: Whether the loop is inside another, or the same lines have led to it before.
        arguments: A hash of the numbers and strings that its callers have got as arguments.
        numbers: The numbers in the variables that the loop can read, and in the arguments of its callers.
        texts: The hashes of the strings there.
        hyperparameters: The hyperparameters of the optimizers, as JSON.
        schedule: A hash of the lengths and milestones of the learning rate schedulers.
        data: A fingerprint of the loaders and arrays.
        weights: A digest of the initial weights.
        weights_version: The version of that digest. A record without one has either version 1 or `weight_sum`.
        weight_sum: The digest that version 0.5.0 would have recorded for the same weights.
        samples: The result of `fingerprint_samples` for the loaders and datasets.
        has_optimizer_state: Whether an optimizer has already stepped, as after the script's own resume.
        source: A hash of the program's own files that have training loops.
        loop: The key of the loop.
        target: The text of its variables, such as "epoch".
        batch_size: The batch size of one rank's loaders, or 0 if it is unknown.
        can_resize: Whether another number of ranks can load its state.
        partition: A hash of which part of the model each rank holds.
        loops: A digest of the code of each known loop, by its key.
        seed: The seed of torch's default generator.
        is_later_call: Whether the process has entered a training loop before.
        revision: The number of the job's updates.
        input_files: The script's modules and configuration files.
        layers: The result of `describe_layers`.
    """

    run: str
    callers: str
    is_named: bool
    is_repeated: bool
    arguments: str
    numbers: Mapping[str, str]
    texts: Mapping[str, str]
    hyperparameters: Mapping[str, str]
    schedule: str
    data: int
    weights: int
    has_optimizer_state: bool
    source: str = ""
    loop: str = ""
    target: str = ""
    world_size: int = 1
    batch_size: int = 0
    can_resize: bool = True
    partition: str = ""
    loops: Mapping[str, str] = field(default_factory=dict, compare=False)
    seed: str = field(default="", compare=False)
    is_later_call: bool = field(default=False, compare=False)
    weights_version: int = field(default=0, compare=False)
    weight_sum: int = field(default=0, compare=False)
    samples: str = field(default="", compare=False)
    revision: int = field(default=0, compare=False)
    input_files: Inputs = field(default_factory=dict, compare=False)
    layers: Mapping[str, str] = field(default_factory=dict, compare=False)

    def has_same_weights(self, old: LoopEntry) -> bool:
        """Return whether an earlier start has begun with the same weights."""
        return old.weights == self.weights or (old.weights_version == 0 and old.weights == self.weight_sum)

    def is_same_run(self, old: LoopEntry) -> bool:
        """Return whether the job, the source and the number of ranks are the same, and no setting has been edited."""
        is_same = (self.run, self.source, self.world_size) == (old.run, old.source, old.world_size)
        has_edited_values = self.has_edited_configuration(old) and self.values != old.values
        return is_same and not (self.has_edited_settings(old) or has_edited_values)

    def has_edited_configuration(self, old: LoopEntry) -> bool:
        """Return whether an edit of a configuration file may explain other words and whole numbers."""
        return bool(list_edited_configurations(old.input_files, self.input_files))

    def has_edited_settings(self, old: LoopEntry) -> bool:
        """Return whether this is the same call with other hyperparameters, all of which edits of files explain."""
        files = explain_settings(old.hyperparameters, self.hyperparameters, old.input_files, self.input_files)
        # The rate may stand in the line of a caller. Without an edit of the code, another line is another training.
        is_same_call = self.callers == old.callers or any(name.endswith(".py") for name in files)
        return bool(files) and is_same_call and not self.has_resumed_since(old)

    def describe_size_conflict(self, old: LoopEntry) -> str:
        """Return why these ranks cannot load the state of an earlier run, or an empty string."""
        if (self.world_size, self.partition) == (old.world_size, old.partition) or (self.can_resize and old.can_resize):
            return ""
        if self.world_size == old.world_size:
            return (
                "the model is sharded, and its mesh, its stages or its shapes differ from those of the saved state, "
                "which therefore cannot be loaded. It is kept. Divide the same model in the same way, or set "
                "spec.checkpoint.resume to Never to start over"
            )
        return (
            f"the model or the optimizer is sharded, so the state that {old.world_size} ranks have saved cannot be "
            f"loaded by {self.world_size}. It is kept. Use {old.world_size} ranks, or set spec.checkpoint.resume to "
            "Never to start over"
        )

    @property
    def values(self) -> dict[str, str]:
        """The numbers, the texts and the hyperparameters."""
        return {**self.numbers, **self.texts, **self.hyperparameters}

    def has_resumed_since(self, old: LoopEntry) -> bool:
        """Return whether the script has loaded a checkpoint of its own, which explains why its variables differ."""
        return self.has_optimizer_state and not self.has_same_weights(old)

    def may_continue(self, old: LoopEntry) -> bool:
        """Return whether the script may be starting the same loop again.

        A search may draw other settings in a restart, whereas a loop that runs once may draw a seed or a port.
        """
        if self.has_resumed_since(old) or self.revision > old.revision or self.has_edited_settings(old):
            return True
        if (self.source, self.world_size) != (old.source, old.world_size):  # Any setting may follow from these.
            return self.callers == old.callers or self.source != old.source
        if self.callers != old.callers:
            return False
        if self.has_edited_configuration(old):
            return True
        has_same_numbers = all(old.numbers.get(name, value) == value for name, value in self.numbers.items())
        return not (self.is_repeated or old.is_repeated) or (has_same_numbers and self.arguments == old.arguments)

    def list_changed_settings(self, old: LoopEntry) -> list[str]:
        """Return the names of the values that this run sets differently from an earlier one."""
        if self.is_same_run(old) or self.has_resumed_since(old):
            return []
        names = _list_differences(old.values, self.values)
        return [name for name in names if self.source == old.source or (name in old.values and name in self.values)]


@dataclass(frozen=True, slots=True, kw_only=True)
class CallIdentity:
    """The model, settings and data of a call. `model` must be the same in every process that runs the script."""

    framework: str
    model: str
    """A hash of whatever must match for a checkpoint to be loadable, such as the names and shapes of the weights."""
    settings: Mapping[str, str]
    """The hyperparameters, from `flatten_settings`. They should not depend on the rank, the time or any path."""
    output_dir: str
    data: int = 0
    """A fingerprint of the training data. It may differ between ranks, and in a script that shuffles without a seed."""
    samples: str = field(default="", compare=False, repr=False)
    """The result of `fingerprint_samples`. Unlike `data`, it differs only if the call would train on other samples."""
    iteration: str = ""
    """A hash of the variables of the script's loops around the call, such as a fold."""
    entry: LoopEntry | None = None
    input_files: Inputs = field(default_factory=dict, compare=False, repr=False)
    """The script's modules and configuration files. A loop has them in `entry`."""
    layers: Mapping[str, str] = field(default_factory=dict, compare=False, repr=False)
    """The result of `describe_layers`. A loop has it in `entry`."""
    modules: Mapping[str, Module] = field(default_factory=dict, compare=False, repr=False)
    """The result of `describe_user_code`, which the session adds."""
    is_named: bool = field(default=True, compare=False, repr=False)
    """See `LoopEntry.is_named`. A loop has it in `entry`."""
    has_search_library: bool = field(default=False, compare=False, repr=False)
    """Whether a library may choose the settings. The session sets it too."""
    has_warmed_up: bool = field(default=False, compare=False, repr=False)
    """See `Origin.has_warmed_up`. The session sets it too."""
    is_trial: bool = field(default=False, compare=False, repr=False)
    """See `Origin.is_trial`. The session sets it too."""

    @property
    def chooser(self) -> Chooser:
        """What may have chosen the settings."""
        is_repeated = self.entry is not None and self.entry.is_repeated
        if self.has_search_library:
            return Chooser.SEARCH
        if not (self.entry or self).is_named:
            return Chooser.UNNAMED_LOOP
        return Chooser.LOOP if self.iteration or is_repeated else Chooser.NOTHING

    def build_origin(self, code_id: str, run: str, world_size: int) -> Origin:
        """Return the origin of the states of this call in a job. See `Origin` for the arguments."""
        entry = self.entry
        return Origin(
            code_id=code_id,
            run=run,
            world_size=world_size,
            modules=self.modules,
            settings={**self.settings, **(entry or self).layers},
            hyperparameters=entry.hyperparameters if entry else {},
            input_files=(entry or self).input_files,
            trained_weights=entry.weights if entry and entry.has_optimizer_state else 0,
            chooser=self.chooser,
            has_warmed_up=self.has_warmed_up,
            is_trial=self.is_trial,
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class CallRecord:
    """The contents of call.json, in the directory of a call and in each of its checkpoints."""

    identity: CallIdentity
    position: int
    """The number of the call in the process that wrote the record, from 1."""
    program: str = ""
    """A hash of that process's arguments, because a shell line may run several scripts, or one for each fold."""
    program_without_times: str = ""
    """The result of `hash_without_times` for the same arguments."""
    job_uid: str
    incarnation: int = 0
    """The incarnation in which the record was written."""
    start: str | None = None
    """The checkpoint that the script named when the call first began, which the call therefore has not written."""
    is_finished: bool = False
    is_exhausted: bool = False
    """Whether a loop has finished by reaching its end, so that a longer one can continue from its result."""
    world_size: int = 0
    """The number of ranks, from which a script may derive its settings. It is 0 in a record of 0.6.0 or earlier."""
    revision: int = 0
    """The number of the job's updates."""
    command: str = ""
    """A hash of `spec.command` and `spec.args`, which explains other arguments after an update."""
    run: str = ""
    """The result of `digest_run`. It is empty in a record of 0.7.0 or earlier."""
    is_abandoned: bool = False
    """Whether this call, or an earlier one, has begun again with other settings."""
    began_at: float = 0.0
    """The time at which the call first began, or 0 in a record of 0.7.0 or earlier."""

    @property
    def origin(self) -> Origin:
        """The origin of the call, which lacks the settings of a framework's optimizer."""
        code_id = f"{self.job_uid}{REVISION_SEPARATOR}{self.revision}" if self.revision else self.job_uid
        if (entry := self.identity.entry) is not None:  # Earlier releases have recorded these only for a loop.
            return self.identity.build_origin(code_id, entry.run, entry.world_size)
        return self.identity.build_origin(code_id, self.run, self.world_size)

    def is_from_earlier_revision(self, call: CallRecord) -> bool:
        """Return whether the job has been updated between this record and a call."""
        return self.job_uid == call.job_uid and self.revision < call.revision


def flatten_settings(settings: Mapping[str, object], prefix: str = "") -> dict[str, str]:
    """Return nested settings by their dotted names. Anything but a number is hashed, because it may be a secret."""
    flat: dict[str, str] = {}
    hash_text = TextHasher()
    for name, value in settings.items():
        if isinstance(value, Mapping):
            flat |= flatten_settings(value, f"{prefix}{name}.")
        elif isinstance(value, str):
            flat[f"{prefix}{name}"] = hash_text(value, str(name))
        else:
            flat[f"{prefix}{name}"] = str(value) if isinstance(value, int | float | None) else hash_description(value)
    return flat


def judge_record(record: CallRecord, call: CallRecord, *, allow_changes: bool) -> Verdict:
    """Return what a call would do with the state of a record, as far as the records can tell."""
    return decide_start(record.origin, call.origin, allows_changes=allow_changes, is_finished=record.is_finished)


def list_edited_settings(record: CallRecord, call: CallRecord) -> list[str]:
    """Return the declared settings that differ and can reach the result, such as the number of epochs."""
    old, new = (Origin(settings=each.identity.settings, world_size=each.world_size) for each in (record, call))
    names = list_changed_settings(old, new)
    return [] if names and record.is_finished and _is_measured_again(record, call) else names


def _is_measured_again(record: CallRecord, call: CallRecord) -> bool:
    """Return whether a restart has only measured other values for the settings of a finished call."""
    verdict = judge_record(record, call, allow_changes=False)
    return (record.job_uid, record.world_size) == (
        call.job_uid,
        call.world_size,
    ) and verdict.decision is Decision.CONTINUE


def _list_differences(old: Mapping[str, str], new: Mapping[str, str]) -> list[str]:
    return sorted(name for name in {*old, *new} if old.get(name) != new.get(name))


def describe_other_call(record: CallRecord, call: CallRecord) -> str:
    """Return why `call` does not continue the call of `record`."""
    if record.is_abandoned:
        return "the script has drawn other settings for this training call or for an earlier one"
    old = record.identity
    new = call.identity
    is_changed = {
        "the model": (old.framework, old.model) != (new.framework, new.model),
        "the script's arguments": record.program != call.program,
        "its position in the script": record.position != call.position,
        "the data": old.data != new.data,
        "the output directory": old.output_dir != new.output_dir,
        "the iteration of the loop around it": old.iteration != new.iteration,
    }
    if old.entry is not None and new.entry is not None:
        is_changed = dict.fromkeys(_list_differences(old.entry.values, new.entry.values), True) | is_changed
        is_changed["the data"] = old.entry.data != new.entry.data
        is_changed["the initial weights"] = not new.entry.has_same_weights(old.entry)
        is_changed["the schedule"] = old.entry.schedule != new.entry.schedule
        is_changed["its callers"] = old.entry.callers != new.entry.callers
        is_changed = {"the source": old.entry.source != new.entry.source} | is_changed
    settings = ({**each.settings, **(each.entry or each).layers} for each in (old, new))
    changed = [
        *list_changed_settings(*(Origin(settings=each) for each in settings)),
        *(name for name in is_changed if is_changed[name]),
    ]
    names = summarize_names(changed) or "its place in the command"
    if old.entry and new.entry and old.entry.run != new.entry.run and record.is_finished and not record.is_exhausted:
        return "its loop was left early or has ended at a learning rate of 0, so a changed run cannot continue it"
    return f"it belongs to {'a finished' if record.is_finished else 'another'} training call, which differs in {names}"


def describe_shard_conflict(record: CallRecord, call: CallRecord, *, is_match: bool) -> str:
    """Return why a loop must neither load the state of a record nor start over beside it, or an empty string.

    With another partition, the ranks have other shapes and weights, so even the record of the same loop is no match.
    """
    old, new = record.identity.entry, call.identity.entry
    if old is None or new is None or new.has_optimizer_state:  # The script may have resharded its own checkpoint.
        return ""
    if not is_match:
        if (record.position, record.identity.iteration, old.loop) != (call.position, call.identity.iteration, new.loop):
            return ""
        if old.world_size == new.world_size and (record.is_finished or new.is_repeated):  # It may be another model.
            return ""
        if record.is_finished and record.job_uid == call.job_uid:  # It may be an earlier program of the command.
            return ""
    return new.describe_size_conflict(old)


def hash_without_times(arguments: Sequence[str]) -> str:
    """Return a hash of a script's arguments without their dates, times and ranks, which may change in a restart."""
    return hash_description(join_stable_arguments(arguments))


def find_used_directories(first_call: CallRecord, records: Mapping[str, CallRecord]) -> frozenset[str]:
    """Return the directories of the programs that the command has run before the one that makes `first_call`.

    Those programs may differ from this one only in a variable or a file. A restart would have a new incarnation.
    """
    return frozenset(
        name
        for name, record in records.items()
        if (record.job_uid, record.incarnation) == (first_call.job_uid, first_call.incarnation)
        and (
            record.is_finished
            or record.program != first_call.program
            or record.identity.settings != first_call.identity.settings
        )
    )


def is_same_result(record: CallRecord, call: CallRecord) -> bool:
    """Return whether a call after an update is the finished one of the record, and not the next one of a sweep.

    A script may skip its finished calls, so that the next one has the same position.
    """
    old, new = record.identity, call.identity
    if (record.position, old.iteration) != (call.position, new.iteration):
        return False
    if record.program_without_times != call.program_without_times and record.command == call.command:
        return False
    if old.entry is not None and new.entry is not None:
        return old.entry.loop == new.entry.loop or old.entry.loop not in new.entry.loops
    return old.output_dir == new.output_dir or old.settings == new.settings


def rate_match(record: CallRecord, call: CallRecord, *, allow_changes: bool) -> int:
    """Return how well a record fits a call, from 0 (it is of another call) to 4.

    Args:
        record: A record from the volume or from remote storage.
        call: The call that begins.
        allow_changes: Whether a call of an earlier job is continued with other settings (`resume: Always`).
            The call that an update has interrupted always is.
    """
    is_updated = record.is_from_earlier_revision(call) and (not record.is_finished or is_same_result(record, call))
    allow_changes = is_updated or (allow_changes and not record.is_from_earlier_revision(call))
    rating = 0 if record.is_abandoned else _rate_place(record, call, allow_changes=allow_changes)
    if rating and judge_record(record, call, allow_changes=allow_changes).decision is Decision.BEGIN_AGAIN:
        return 0
    return rating


def _rate_place(record: CallRecord, call: CallRecord, *, allow_changes: bool) -> int:
    """Return how well a record fits a call, whatever the user or the script has changed in an unfinished one."""
    old = record.identity
    new = call.identity
    if old.entry is not None and new.entry is not None and new.entry.has_same_weights(old.entry):
        old = replace(old, entry=replace(old.entry, weights=new.entry.weights))
    if (old, record.program) == (new, call.program):
        return 4
    if record.job_uid != call.job_uid and not allow_changes and _has_other_samples(old, new):
        return 0
    if (old.framework, old.model, old.iteration) != (new.framework, new.model, new.iteration):
        return 0
    if old.entry is not None and new.entry is not None:
        is_edited = old.entry.source != new.entry.source
        if old.entry.loop != new.entry.loop and (not is_edited or old.entry.loop in new.entry.loops):
            return 0
        rate = _rate_finished_loop if record.is_finished else _rate_unfinished_loop
        return rate(record, call, old.entry, new.entry, allow_changes=allow_changes)
    return _rate_framework_call(record, call, allow_changes=allow_changes)


def _has_other_samples(old: CallIdentity, new: CallIdentity) -> bool:
    """Return whether the training data is known to differ. A rank's part of it may depend on the number of ranks."""
    old_ranks, _, old_digest = (old.entry or old).samples.partition(" ")
    new_ranks, _, new_digest = (new.entry or new).samples.partition(" ")
    return old_ranks == new_ranks and old_digest != new_digest


def _rate_framework_call(record: CallRecord, call: CallRecord, *, allow_changes: bool) -> int:
    old = record.identity
    new = call.identity
    # Other data means another fold, or a fingerprint that changes in each run, which must not cost an unfinished call.
    if record.position != call.position or (record.is_finished and (old.data, old.entry) != (new.data, new.entry)):
        return 0
    # If the recorded call has finished, the script may have skipped it, and this one may be the next fold.
    # With other arguments, it may be an earlier fold of the shell line that has failed.
    is_same_program = record.program_without_times == call.program_without_times
    if is_same_program and not record.is_finished:
        return 3 if old.settings == new.settings else 2
    is_same_output = record.program == call.program and remove_times(old.output_dir) == remove_times(new.output_dir)
    if is_same_output and old.settings.keys() == new.settings.keys() and not list_edited_settings(record, call):
        return 2
    return 1 if allow_changes and (record.job_uid, record.revision) != (call.job_uid, call.revision) else 0


def _rate_finished_loop(
    record: CallRecord, call: CallRecord, old: LoopEntry, new: LoopEntry, *, allow_changes: bool
) -> int:
    # Other weights mean that there is no seed, unless they may be an earlier job's result or another model's start.
    is_same_start = new.has_same_weights(old) or (old.run == new.run and new.is_named)
    is_edited, is_resized = old.source != new.source, old.world_size != new.world_size
    # A short seed was chosen by the user, who then wants another experiment.
    is_unseeded = old.seed != new.seed and min(len(old.seed), len(new.seed)) >= _MIN_DRAWN_SEED_DIGITS
    is_same_start |= (is_edited or is_resized) and is_unseeded and not new.has_resumed_since(old)
    is_same_place = record.position == call.position
    # The lengths of the data and of the schedule, and many other values, may follow from the number of ranks.
    is_only_resized = is_resized and is_same_place and (record.program, old.loops) == (call.program, new.loops)
    if not is_same_start or (old.callers != new.callers and not is_edited):
        return 0
    if (old.data, old.schedule) != (new.data, new.schedule) and not is_only_resized:
        return 0
    may_differ = is_edited or (allow_changes and old.run != new.run)
    if may_differ and record.is_exhausted and (allow_changes or record.job_uid == call.job_uid):
        return _rate_program(record, call) if is_same_place else 0
    if is_only_resized:
        return 4
    if may_differ:  # Nothing is left to train if only the code around the loops has changed.
        is_same_code = is_edited and is_same_place and (record.program, old.loops) == (call.program, new.loops)
        return 4 if is_same_code and not new.list_changed_settings(old) else 0
    return 4 if (record.program, old.values) == (call.program, new.values) else 0


def _rate_unfinished_loop(
    record: CallRecord, call: CallRecord, old: LoopEntry, new: LoopEntry, *, allow_changes: bool
) -> int:
    is_unique = new.is_named if call.identity.iteration else not (old.is_repeated or new.is_repeated)
    is_same_position = record.position == call.position and (new.is_named or call.position == 1)
    is_same_place = is_same_position or (is_unique and old.callers == new.callers)
    is_changed = (old.run, old.source) != (new.run, new.source)  # A suspended job can be edited too.
    # The resume policy has already refused an edit wherever the source is a part of the run.
    is_edited = old.source != new.source or new.has_edited_settings(old)
    is_only_edited = is_edited and record.program_without_times == call.program_without_times
    if is_only_edited or (is_changed and (allow_changes or record.job_uid == call.job_uid)):
        # Only the script knows which of its new settings count after its own resume.
        return _rate_program(record, call) if is_same_place and not new.has_resumed_since(old) else 0
    if record.program_without_times != call.program_without_times:
        return 0
    if replace(old, run=new.run, is_repeated=new.is_repeated) == new:
        return 4
    return 3 if is_same_place and new.may_continue(old) else 0


def _rate_program(record: CallRecord, call: CallRecord) -> int:
    return 2 if record.program_without_times == call.program_without_times else 1


def _is_later_program(name: str, free: Collection[str], records: Mapping[str, CallRecord], call: CallRecord) -> bool:
    """Return whether a loop or an edited call may as well belong to a program which the command had run before."""

    def locate(record: CallRecord) -> object:
        return record.job_uid, record.position, record.identity.model, record.identity.iteration

    is_edited = bool(list_changed_files(records[name].identity.input_files, call.identity.input_files))
    return (call.identity.entry is not None or is_edited) and any(
        earlier.is_finished
        and locate(earlier) == locate(records[name])
        and _rate_program(earlier, call) >= _rate_program(records[name], call)
        for earlier in (records[other] for other in free if other < name)
    )


def choose_directories(
    calls: Sequence[CallRecord], records: Mapping[str, CallRecord], *, allow_changes: bool, used: Collection[str] = ()
) -> list[str]:
    """Return the directory for each of this process's `calls`. The directories in `used` belong to other programs."""
    taken = list(used)
    for call in calls:
        ratings = {n: rate_match(r, call, allow_changes=allow_changes) for n, r in records.items() if n not in taken}
        ratings = {n: r for n, r in ratings.items() if r > 2 or not _is_later_program(n, ratings, records, call)}
        best = max(ratings.values(), default=0)
        # Identical calls come in their order. Of similar ones, the newest has taken the place of the others.
        matches = sorted((name for name in ratings if best and ratings[name] == best), reverse=best == 3)
        names = (f"{CALL_PREFIX}{number:04d}" for number in itertools.count(call.position))
        taken.append(matches[0] if matches else next(n for n in names if n not in records and n not in taken))
    return taken[len(used) :]


def normalize_identity(identity: CallIdentity) -> CallIdentity:
    """Return an identity as it would be read from call.json, for example without its infinite numbers."""
    return build(CallIdentity, json.loads(json.dumps(asdict(identity))))


def encode_call(record: CallRecord) -> bytes:
    """Return the contents of call.json, in which all hashes are keyed."""
    return encode_versioned(seal_hashes(asdict(record), record.job_uid), indent=1, version=2) + b"\n"


def remove_credentials(record: CallRecord) -> CallRecord:
    """Return a record of 0.7.0 or earlier without the hashes of the strings whose names mark them as credentials."""

    def remove(values: Mapping[str, str]) -> dict[str, str]:
        names = [name for name in values if list_hashes(values[name]) and redact_text("text", name) == REDACTED]
        return {**values, **dict.fromkeys(names, hash_description(REDACTED))}

    identity = record.identity
    entry = identity.entry and replace(identity.entry, texts=remove(identity.entry.texts))
    return replace(record, identity=replace(identity, settings=remove(identity.settings), entry=entry))


def list_call_hashes(call: CallRecord) -> frozenset[str]:
    """Return the hashes in a call of this process, for `decode_call`."""
    return list_hashes(asdict(call))


def decode_call(data: bytes, known: frozenset[str] = frozenset()) -> CallRecord | None:
    """Parse the contents of call.json. Return None if they are damaged.

    The record can be compared only with the calls whose `list_call_hashes` are in `known`.

    Raises:
        ForeignCheckpointError: A later release wrote them, and the call must not start over beside its checkpoints.
    """
    try:
        return build(CallRecord, open_hashes(parse_versioned(data), known))
    except LaterFormatError as error:
        raise ForeignCheckpointError(
            f"the record of a training call cannot be read, because {error}. The checkpoints have been kept. Resume "
            "with that release, or start from step 0 with --fresh (spec.checkpoint.resume: Never)"
        ) from error
    except ValueError:
        return None
