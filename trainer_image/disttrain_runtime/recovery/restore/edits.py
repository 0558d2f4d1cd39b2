"""Finds what has changed since a state was saved, and carries out the decision of `decide_start` while it is loaded.

An edit of a file on a mounted volume changes neither the job nor its revision, and must take effect all the same. The
ranks therefore agree on the files from which the script takes its settings. See `rank.input_files`.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Mapping
from dataclasses import asdict, replace
from pathlib import PurePath

from disttrain_contract.env import IMAGE, ResumePolicy
from disttrain_runtime.checkpoint.continuation import Decision, Origin, Verdict, decide_start, digest_run
from disttrain_runtime.checkpoint.framework import FrameworkCheckpoints, beginning_again
from disttrain_runtime.checkpoint.framework.calls import CallIdentity
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.errors import MixedSettingsError, RecoveryError
from disttrain_runtime.rank import searches, training_start
from disttrain_runtime.rank.input_files import InputFile, Inputs, describe_inputs, list_changed_files
from disttrain_runtime.rank.runtime import RankRuntime
from disttrain_runtime.recovery.client import Finished, Fresh, FromScript, Start, TrainingCall
from disttrain_runtime.recovery.restore.lineage import decode_origin, describe_user_code, list_user_modules
from disttrain_runtime.recovery.tracking.records import StateRecord
from disttrain_runtime.run_record import build_change_refusal
from disttrain_runtime.serialization.digests import summarize_names


class OriginCheck:
    """Compares one training call with the origin of its state. The constructor is a collective.

    Attributes:
        origin: The origin of the states that this process saves.
        saved: The origin of the restored state, after `decide`.
        verdict: The decision of rank zero, after `decide`.
    """

    def __init__(self, runtime: RankRuntime, group: Group, call: TrainingCall, checkpoints: object) -> None:
        self._runtime, self._checkpoints = runtime, checkpoints
        self._group = group
        self._is_task = call.is_task
        job = runtime.config.identity
        identity = describe_program(call.identity)
        if identity.entry is None and not call.is_task:  # A loop has shared them to describe its call.
            identity = replace(identity, input_files=share_inputs(group, identity.input_files))
        origin = identity.build_origin(job.code_id, digest_run(job.record), group.world_size)
        self.origin = replace(origin, image=job.record.image_digest if job.record is not None else "")
        self.saved = Origin(code_id=job.job_uid, world_size=group.world_size)
        self.verdict = Verdict()
        self._has_decided = False

    def record_hyperparameters(self, values: Mapping[str, str]) -> None:
        """Record the settings of the new optimizers, before `decide`."""
        self.origin = replace(self.origin, hyperparameters=values)

    def decide(self, record: StateRecord | None, start: Start, abandon_state: Callable[[], None]) -> bool:
        """Return whether the state continues with new settings, or end the process if it must not continue at all.

        The script's handlers do not run then, because they could save that state. The first call is a collective.

        Args:
            record: The record of the state, if it has one.
            start: Its source.
            abandon_state: Keeps the next processes from finding it. Collective.
        """
        if not self._has_decided:
            self._has_decided = True
            if record is not None:
                self.saved = decode_origin(record.lineage, self.origin) or replace(self.saved, code_id=record.job_uid)
            self.verdict = self._group.broadcast(self._decide_alone(start))
            if self.verdict.decision is Decision.REFUSE:
                is_restart = self.saved.job_uid == self.origin.job_uid
                build = beginning_again.build_refusal if is_restart else build_change_refusal
                self._runtime.exit_with_failure(build(self.verdict.change, os.environ.get(IMAGE, "")), None)
            if self.verdict.decision is Decision.BEGIN_AGAIN:
                abandon_state()
                problem = f"the state of step {start.step} belongs to another training, because of "
                self._runtime.exit_with_failure(
                    RecoveryError(f"{problem}{self.verdict.change}. The ranks restart, and begin this call again"), None
                )
            if not self.verdict.has_edited_settings:
                self._postpone_recent_edits()
        return self.verdict.decision is Decision.TAKE_SETTINGS

    def _decide_alone(self, start: Start) -> Verdict:
        saved, is_finished = self.saved, isinstance(start, Finished)
        allows_changes = self._runtime.config.run.checkpoint.resume == ResumePolicy.ALWAYS
        if is_finished and not allows_changes and saved.job_uid != self.origin.job_uid:
            # This job has accepted the result by the record of its call, and loads it again in each restart.
            saved = replace(saved, code_id=self.origin.job_uid)
        verdict = decide_start(
            saved, self.origin, allows_changes=allows_changes, is_finished=is_finished, is_task=self._is_task
        )
        if verdict.has_edited_settings:
            self._require_complete_edit()
        if isinstance(start, Fresh | FromScript):  # The script has asked for this state, as it would under torchrun.
            instead = {Decision.REFUSE: Decision.TAKE_SETTINGS, Decision.BEGIN_AGAIN: Decision.CONTINUE}
            return replace(verdict, decision=instead.get(verdict.decision, verdict.decision))
        may_refuse = verdict.decision is Decision.BEGIN_AGAIN and self._group.is_rank_zero
        if may_refuse and isinstance(self._checkpoints, FrameworkCheckpoints) and self._checkpoints.must_keep_calls():
            return replace(verdict, decision=Decision.REFUSE)
        return verdict

    def _require_complete_edit(self) -> None:
        """End the process if an edit has reached only some ranks, which would train differently."""
        inputs = self.origin.input_files
        changed = list_changed_files(self.saved.input_files, inputs)
        if names := [PurePath(name).name for name in changed if inputs[name].is_mixed]:
            error = MixedSettingsError(
                f"the edit of {summarize_names(names)} has not reached all pods yet, so they have different settings. "
                "Training continues when all pods read the same contents"
            )
            self._runtime.exit_with_failure(error, None)

    def _postpone_recent_edits(self) -> None:
        """Keep the saved numbers of the files that have changed while this process began, for the next start."""
        old, new = self.saved.input_files, self.origin.input_files
        kept = {name: old[name] for name in new.keys() & old if new[name].is_recent}
        self.origin = replace(self.origin, input_files={**new, **kept})

    def report(self, step: int) -> bool:
        """Report what has changed, and return whether the steps after this one can be compared with earlier ones."""
        checks = self._runtime.checks
        if self.verdict.doubt:
            checks.add_unchecked(f"the effect of {self.verdict.doubt}")
        if self.verdict.change:
            checks.add_change(self.verdict.change)
            return False
        old, new = self.saved, self.origin
        if old.code_id != new.code_id and step == self._runtime.config.run.checkpoint.resume_from_step:
            return False  # The user goes back to get other steps, as after repairing the data.
        if old.run == new.run and (old.image == new.image or not (old.image and new.image)):
            return True
        checks.explains_differences = True  # Other arguments, variables or libraries may reach the result in any way.
        return old.code_id == new.code_id and bool(old.run)


def describe_program(identity: CallIdentity) -> CallIdentity:
    """Add what this process knows about the program around a call."""
    identity = replace(identity, has_search_library=searches.is_in_search(), has_warmed_up=training_start.has_warmed_up)
    return replace(identity, modules=describe_user_code(), is_trial=searches.is_in_trial())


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
