"""Suggest next steps for a job, based on its status. `describe` and `follow` print them, followed by `rerun`."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from disttrain.cli import session
from disttrain.cli.render import rerun
from disttrain.sdk import pending
from disttrain.sdk.job import Job, format_delete_options
from disttrain_contract.env import InstrumentationLevel, ResumePolicy
from disttrain_contract.failures import FailureClass
from disttrain_contract.paths import step_dir_name
from disttrain_operator.core.lifecycle.startup import START_FAILED
from disttrain_operator.core.pod_problems import INVALID_POD, POD_NOT_ALLOWED
from disttrain_operator.core.scheduling import PODS_RELEASED

NO_STATUS = "the job has no status yet; check that the operator is running: disttrain doctor"
EXACTNESS_GUIDE = "the manual's page on recovery"
LAUNCH_ADVICE = "the command did not form one process group; correct it as the message says"
MAX_COMMUNICATION_SHARE = 1 / 3
RESULTS_DIRECTORY = "disttrain-runs"
"""Where the suggested download goes. The next run does not upload it."""


def for_job(job: Job, prog: str = "disttrain") -> list[str]:
    """Return suggestions with commands to copy, the most useful first."""
    blocked = pending.explain_job(job)
    command = f"{prog} {{}} {job.name}{session.in_namespace(job)}".format
    if job.failed and (failed := job.condition("Failed")) and failed.reason in (INVALID_POD, POD_NOT_ALLOWED):
        fix = pending.explain_refusal(failed.message) or "correct what the message names" + (
            "; disttrain explain checks it" if failed.reason == INVALID_POD else ", or ask an administrator to allow it"
        )
        if failed.reason == INVALID_POD and (runtime := job.spec.get("runtimeRef")):
            fix += f". If the field is not in your job, it comes from the runtime {runtime['name']}"
        return [
            pending.add_namespace(fix, job.namespace),
            f"then {command('delete')} {format_delete_options(job)}, and start it again",
        ]
    if job.failed and (failed := job.condition("Failed")) and failed.reason == START_FAILED:
        pull = next((reason for reason in pending.IMAGE_PULL_REASONS if f": {reason}: " in failed.message), "")
        fixes = pending.explain_pending(pull, failed.message, job.spec) if pull else ["correct what the message names"]
        return [*fixes, f"then {command('delete')} {format_delete_options(job)}, and start it again"]
    if job.status.hold is not None and not job.finished:
        fix = f"after fixing the cause, continue in the same pods: {command('run --update')}"
        return [f"see the errors: {command('logs')} --errors", fix]
    if job.failed and "archive" in (job.spec.get("source") or {}):
        return [*_script_advice(job), *_failed_run_suggestions(job, command)]
    return [*_script_advice(job), *_suggestions(job, command, blocked), *_suggest_strategy(job)]


def _suggest_strategy(job: Job) -> Iterator[str]:
    """Yield a method for a job whose ranks all wait. A slow rank makes only the others wait."""
    rows = (job.status.progress.step_times if job.status.progress is not None else None) or []
    shares = [row.wait_seconds / (row.data_seconds + row.compute_seconds + row.wait_seconds or 1) for row in rows]
    has_method = {"compression", "synchronization", "parallelism", "privacy"} & set(job.spec.get("strategy") or ())
    if len(shares) > 1 and min(shares) > MAX_COMMUNICATION_SHARE and not (has_method or job.failed):
        yield (
            f"every rank spends at least {min(shares):.0%} of a step on communication; with DDP, --compression "
            "powerSGD (spec.strategy) sends far less, but changes the result"
        )


def _failed_run_suggestions(job: Job, command: Callable[[str], str]) -> Iterator[str]:
    """Yield suggestions for a job of `disttrain run`, which has no file that could be submitted again."""
    failed = job.condition("Failed")
    resume = f"--resume {job.name}"
    if failed is not None and failed.reason == FailureClass.RUN_CHANGED:
        yield f"to continue from the checkpoints anyway: repeat the command with {resume} --checkpoint-resume Always"
        yield "to start a new run: repeat the command without --resume and --name"
        return
    is_launch_error = failed is not None and failed.reason == FailureClass.LAUNCH
    yield LAUNCH_ADVICE if is_launch_error else f"see the errors: {command('logs')} --errors"
    if not rerun.for_job(job):
        yield "after fixing the cause: repeat the command; with the same --name, it replaces this job"


def _would_gain_from_resume_loops(job: Job) -> bool:
    """Return whether an observed script has lost steps, and the job permits `resumeLoops` but has not set it."""
    attached = job.status.instrumentation
    is_full = job.spec.get("instrumentation") in (None, InstrumentationLevel.FULL)
    is_set = (job.spec.get("recovery") or {}).get("resumeLoops")
    if attached is None or attached.integration != "Script" or not is_full or is_set:
        return False
    if job.status.recovery is not None and job.status.recovery.torchrun_fallback is not None:  # It may be a Trainer.
        return False
    last = job.status.recovery.last if job.status.recovery is not None else None
    return bool(last is not None and last.lost_steps) or job.warning("Restart") is not None


def _script_advice(job: Job) -> Iterator[str]:
    """Yield advice on the findings that do not stop an unchanged script."""
    if job.has_non_finite_weights and not job.failed:
        yield (
            "a training has weights that are NaN or infinite, so its model is unusable; to fail such a job at once, "
            "add {onReason: NonFinite, action: Fail} to spec.recovery.rules"
        )
    if (failed := job.condition("Failed")) is not None and failed.reason == FailureClass.INEXACT:
        yield f"the job stopped because a recovery has lost state or would lose it; see {EXACTNESS_GUIDE}"
    elif job.is_recovery_exact is False:
        yield (
            "a recovery was not exact, so the result may differ from an undisturbed run; to fail such a "
            f"job, use --require-exact or spec.recovery.requireExact (see {EXACTNESS_GUIDE})"
        )
    elif (tested := job.condition("Recoverable")) is not None and tested.reason == "StateNotCarried":
        yield (
            "a recovery would lose state, so a failure may send the job back or stop it; apply the fix that the "
            f"condition Recoverable names (see {EXACTNESS_GUIDE})"
        )
    if _would_gain_from_resume_loops(job):
        yield (
            "the script has lost steps; to continue its loops where they stopped, without changing it, use "
            "--resume-loops or spec.recovery.resumeLoops"
        )
    if (stuck := job.warning("Stuck")) is not None and stuck.reason == FailureClass.HANG:
        yield (
            "the Stuck warning shows the stack of the stuck rank; to restart it anyway, add "
            "{onReason: Hang, action: RestartGroup} to spec.recovery.rules"
        )
    has_no_save = job.status.progress is not None and job.status.progress.saved_step == 0
    is_over = job.succeeded or job.failed  # Until then, the script's first save may still come.
    if job.warning("Restart") is not None and has_no_save and is_over:
        yield "to resume after a restart, save checkpoints to $DISTTRAIN_JOB_DIR and load the newest at the start"


def for_local_run(job: Job, output_dir: Path) -> list[str]:
    """Return suggestions for a run of `disttrain run --local` that has ended."""
    return [*_script_advice(job), *_describe_remote_copy(job), *_local_suggestions(job, output_dir)]


def _local_suggestions(job: Job, output_dir: Path) -> list[str]:
    directory = shlex.quote(str(output_dir))
    failed = job.condition("Failed")
    if not job.spec.get("checkpoint"):
        return []
    logs = f"the logs are in {job.storage_url or directory + '/logs'}"
    if job.succeeded:
        return [f"the checkpoints and the logs are in {job.storage_url or directory}"]
    if failed is not None and failed.reason == FailureClass.RUN_CHANGED:
        return []  # The message names both ways forward.
    if failed is not None and failed.reason == FailureClass.LAUNCH:
        return [LAUNCH_ADVICE, logs]
    return [logs]


def _suggestions(job: Job, command: Callable[[str], str], blocked: Sequence[str]) -> Iterator[str]:
    if job.succeeded:
        yield from _model_locations(job)
        yield f"view the logs: {command('logs')}"
    elif (failed := job.condition("Failed")) is not None and failed.reason == FailureClass.RUN_CHANGED:
        yield f"first delete this job; the checkpoints are kept: {command('delete')} {format_delete_options(job)}"
        yield "to continue from them: set spec.checkpoint.resume to Always and submit it again"
        yield "to start from step 0 and keep them under another name: submit it again with --fresh"
    elif job.failed:
        yield from _failed_job_suggestions(job, command)
    elif job.suspended:
        yield f"resume it: {command('resume')}"
    elif not job.has_status:
        yield NO_STATUS
    elif (admitted := job.condition("Admitted")) is not None and admitted.status == "False":
        yield from blocked if admitted.reason == PODS_RELEASED and blocked else [admitted.message]
    elif job.state in ("Suspending", "Deleting"):
        yield "wait while the workers save a checkpoint"
    else:
        yield from blocked
        yield f"follow it: {command('follow')}"
        if not blocked or job.is_condition_true("Running"):
            yield f"stream the logs: {command('logs')} -f"


def _failed_job_suggestions(job: Job, command: Callable[[str], str]) -> Iterator[str]:
    if (failed := job.condition("Failed")) is not None and failed.reason == FailureClass.LAUNCH:
        yield LAUNCH_ADVICE
        yield f"then replace the job: {command('delete')} {format_delete_options(job)}, and submit it again"
        return
    yield f"see the errors: {command('logs')} --errors"
    if not rerun.for_job(job):
        yield f"after fixing the cause: {command('delete')} {format_delete_options(job)}, then submit it again"


def _model_locations(job: Job) -> Iterator[str]:
    """Yield the location of the final checkpoint, and the location of the best one if it differs."""
    last = checkpoint_location(job)
    progress = job.status.progress
    best = progress.best if progress is not None else None
    folder = step_dir_name(best.step) if best is not None else ""
    if last and best is not None and not last.endswith(folder):
        yield f"the best model ({best.metric} {best.value:.4g} at step {best.step}): {last.rpartition('/')[0]}/{folder}"
        yield f"the last checkpoint: {last}"
    elif last:
        # A script saves its model itself, and may choose other weights than the last ones.
        is_model = not (job.has_non_finite_weights or job.spec.get("command"))
        yield f"{'the trained model' if is_model else 'the last checkpoint'}: {last}"
    yield from _describe_remote_copy(job)


def _describe_remote_copy(job: Job) -> Iterator[str]:
    if (copied := job.warning("RemoteCopy")) is not None:
        yield f"remote storage: {copied.message}"
    elif job.status.checkpoint is not None and job.status.checkpoint.remote_copy:
        yield f"remote storage: {job.status.checkpoint.remote_copy}"
    if (files := job.warning("Files")) is not None:
        yield f"check the result: {files.message}"


def describe_resume_condition(job: Job) -> str:
    """Return the clause that qualifies "a new job continues from these checkpoints"; empty if it always does."""
    policy = (job.spec.get("checkpoint") or {}).get("resume")
    if not job.has_managed_checkpoints:
        return " if its program loads them"
    if (job.spec.get("checkpoint") or {}).get("resumeFromStep"):
        return " if spec.checkpoint.resumeFromStep is removed"
    if job.succeeded and policy in (None, ResumePolicy.IF_UNFINISHED):
        return " only with --resume, or with spec.checkpoint.resume: IfUnchanged or Always"
    if policy == ResumePolicy.ALWAYS:
        return ""
    if policy == ResumePolicy.NEVER:
        return " unless it is submitted with --fresh or spec.checkpoint.resume: Never again"
    program = "command" if job.spec.get("command") else "entrypoint"
    return f" if its {program}, args, image and env are unchanged, or with spec.checkpoint.resume: Always"


def checkpoint_location(job: Job) -> str:
    """Return the location of the latest checkpoint, as in `claim NAME, PATH`, or an empty string."""
    checkpoints = job.status.checkpoint
    committed = checkpoints.last_committed if checkpoints is not None else None
    if committed is not None:
        path = committed.path or f"{job.name}/checkpoints"
    elif checkpoints is not None and checkpoints.inherited_path:
        path = checkpoints.inherited_path
    else:
        return ""
    if job.storage_url:
        is_stored = checkpoints is not None and checkpoints.uploaded is not False
        return f"bucket {job.storage_url}, {path}" if is_stored else ""
    claim = job.claim_name
    return f"claim {claim}, {path}" if claim else path


def format_download_command(job: Job) -> str:
    """Return the command that downloads the files that the job's program has most likely saved."""
    words = [*(job.spec.get("command") or ()), *(job.spec.get("args") or ())]
    path = "/" if any("DISTTRAIN_JOB_DIR" in word or "/checkpoints/" in word for word in words) else "."
    action = f"export {job.name}" if job.spec.get("entrypoint") else f"cp {job.name}:{path}"
    return f"{session.prog()} {action} {RESULTS_DIRECTORY}/{job.name}{session.in_namespace(job)}"
