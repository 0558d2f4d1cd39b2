"""The last lines about a failed or stopped job: the step that is stored, and one command that continues."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from disttrain.cli import session
from disttrain.sdk.escape import escape_control_chars
from disttrain.sdk.function import SCRIPT_NAME
from disttrain.sdk.job import Job
from disttrain_contract.credentials import find_credential, redact_arguments
from disttrain_contract.env import ResumePolicy
from disttrain_operator.core.lifecycle.finish import can_continue, format_replacement
from disttrain_operator.core.wording import format_count

_ALWAYS = f"--checkpoint-resume {ResumePolicy.ALWAYS}"
_START_OPTIONS = frozenset({"--fresh", "--from-step", "--resume", "--update", "--output-dir", "--local", "--namespace"})
"""The options that say where a run starts, which the suggested command replaces."""
_CLIENT_OPTIONS = frozenset({"--include", "--exclude", "--max-upload-size", "--context", "--kubeconfig"})
"""The options that `--resume` does not take from the earlier job."""


@dataclass(frozen=True, slots=True)
class Invocation:
    """What the user has passed to `disttrain run`.

    Attributes:
        options: The long name of each option, and its value unless it is a flag.
        command: The words after `--`.
    """

    options: Sequence[tuple[str, str | None]] = field(default_factory=tuple)
    command: Sequence[str] = field(default_factory=tuple)

    def format(self, additions: Sequence[str], omitted: frozenset[str]) -> str:
        """Return the command line without the `omitted` options. The `additions` are already quoted."""
        words = [session.prog(), "run", *additions]
        words += [_format_option(name, value) for name, value in self.options if name not in omitted]
        if self.command:
            words += ["--", shlex.join(redact_arguments(self.command))]
        return escape_control_chars(" ".join(words))


def _format_option(name: str, value: str | None) -> str:
    if value is None:
        return name
    variable, _, text = value.partition("=")
    if name == "--env" and variable.isidentifier() and find_credential(text, variable):  # The output may be a CI log.
        return f'{name} {variable}="${variable}"'
    return f"{name} {shlex.quote(value)}"


def for_local_run(job: Job, output_dir: Path, invocation: Invocation | None) -> list[str]:
    """Return the lines for a local run that has ended, or none if there is nothing to continue."""
    if not job.spec.get("checkpoint") or job.succeeded or (job.failed and not _has_trained_correctly(job)):
        return []
    additions = ["--local", f"--output-dir {shlex.quote(str(output_dir))}"]
    if invocation is None:  # The options of an earlier command are not recorded.
        if job.failed:
            additions.append(_ALWAYS)
        return [describe_stored_state(job), f"to continue, repeat its command with: {' '.join(additions)}"]
    omitted = _START_OPTIONS
    if job.failed or ("--checkpoint-resume", ResumePolicy.NEVER) in invocation.options:
        omitted |= {"--checkpoint-resume"}
    if not job.failed:
        return [describe_stored_state(job), f"to continue: {invocation.format(additions, omitted)}"]
    return [describe_stored_state(job), f"after a fix, run: {invocation.format([*additions, _ALWAYS], omitted)}"]


def for_job(job: Job, invocation: Invocation | None = None) -> list[str]:
    """Return the lines for a job on a cluster, or none unless it has failed with something to continue."""
    if not job.failed or not _has_trained_correctly(job):
        return []
    stored = describe_stored_state(job)
    command = [*(job.spec.get("command") or ()), *(job.spec.get("args") or ())]
    if "archive" not in (job.spec.get("source") or {}):
        policy = ""
        if job.spec.get("checkpoint") and job.spec["checkpoint"].get("resume") != ResumePolicy.ALWAYS:
            policy = "set spec.checkpoint.resume: Always in the manifest, and "
        line = format_replacement(job.name, session.in_namespace(job), deletes_claim=job.deletes_claim)
        return [stored, f"after a fix, {policy}run: {line}"]
    if SCRIPT_NAME in command:
        return [stored, f"after a fix, call train() again with JobOptions(resume_job={job.name!r}, resume='Always')"]
    given = dict(invocation.options) if invocation is not None else {}
    if invocation is None or "--filename" not in given:  # The new job takes all else from this one.
        options = [each for each in (invocation or Invocation()).options if each[0] in _CLIENT_OPTIONS]
        if entrypoint := job.spec.get("entrypoint"):
            options.append(("--entrypoint", entrypoint))
        invocation = Invocation(options, command)
    additions = [f"--resume {job.name}{session.in_namespace(job)}", _ALWAYS]
    line = invocation.format(additions, _START_OPTIONS | {"--name", "--checkpoint-resume"})
    return [stored, f"after a fix, run: {line}"]


def for_held_job(job: Job, invocation: Invocation | None = None) -> list[str]:
    """Return the lines for a job that keeps its pods until it is updated."""
    snapshot = job.status.recovery.snapshot if job.status.recovery is not None else None
    lines = [f"the pods keep the state of step {snapshot.step}"] if snapshot is not None else []
    # Applying an unchanged manifest does not make a job read its branch or its volume again.
    if "configMap" in (job.spec.get("source") or {}):
        return [*lines, f"after a fix, run: kubectl apply{session.in_namespace(job)} -f FILE"]
    options = [each for each in (invocation or Invocation()).options if each[0] in _CLIENT_OPTIONS]
    line = Invocation(options).format([f"--update {job.name}{session.in_namespace(job)}"], frozenset())
    return [*lines, f"after a fix, run: {line}"]


def _has_trained_correctly(job: Job) -> bool:
    failed = job.condition("Failed")
    has_state = job.status.progress is not None or job.status.checkpoint is not None
    return failed is not None and has_state and can_continue(failed.reason)


def describe_stored_state(job: Job) -> str:
    """Return from which step the next job continues, and what that costs."""
    status = job.status.checkpoint
    if not job.spec.get("checkpoint"):
        return "the job has no spec.checkpoint, so nothing is stored"
    if status is not None and status.uploaded is False:
        return "the last checkpoint may not have reached the bucket, so the newest one that has reached it counts"
    step, place = _find_stored_step(job)
    lost = status.lost_steps if status is not None else None
    if step is None:
        return "the program continues only if it loads its own checkpoints"
    if job.failed and lost is None:  # The pods have not exited yet.
        stored = f"step {step} is stored {place}" if step else "no checkpoint is stored"
        return stored + ("" if job.storage_url else ", and the pods may still store a later step")
    if not step:
        return "no step is stored, so training starts from step 0"
    if lost is None:
        return f"step {step} is stored {place}"
    loss = f"{format_count(lost, 'step')} will be repeated" if lost else "no step is lost"
    return f"step {step} is stored {place}, so {loss}"


def _find_stored_step(job: Job) -> tuple[int | None, str]:
    """Return the newest stored step, or None if that is unknown, and a phrase that says where it is."""
    status, progress = job.status.checkpoint, job.status.progress
    place = "in the bucket" if job.storage_url else "in a checkpoint"
    if status is not None and status.stored_snapshot_step:
        return status.stored_snapshot_step, "in a snapshot"
    if status is not None and status.last_committed is not None:
        return status.last_committed.step, place
    if status is not None and status.inherited_step:
        return status.inherited_step, "by an earlier job"
    if job.has_managed_checkpoints:
        return 0, place
    return (progress.saved_step if progress is not None else None), "in the program's own save"
