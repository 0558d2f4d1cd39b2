"""What to do next, from what is seen. Pure."""

from __future__ import annotations

from collections.abc import Iterator

from disttrain.cli import session
from disttrain.sdk.client import claim_name
from disttrain.sdk.job import Job
from disttrain_contract.env import ResumePolicy
from disttrain_contract.failures import FailureClass
from disttrain_contract.paths import step_dir_name

OPERATOR = "kubectl get pods --all-namespaces --selector app.kubernetes.io/name=disttrain"
IMAGE_TROUBLE = frozenset(
    {"ImagePullBackOff", "ErrImagePull", "ErrImageNeverPull", "InvalidImageName", "ImageInspectError"}
)


def for_job(job: Job, prog: str = "disttrain") -> list[str]:
    """Sentences with commands, the most useful first."""
    return list(_sentences(job, f"{prog} {{}} {job.name}{session.in_namespace(job)}".format))


def _sentences(job: Job, command: object) -> Iterator[str]:
    assert callable(command)
    if job.succeeded:
        yield from _models(job)
        yield f"what it printed: {command('logs')}"
    elif (failed := job.condition("Failed")) is not None and failed.reason == FailureClass.RUN_CHANGED:
        yield f"first delete this job; the checkpoints are kept: {command('delete')} --wait"
        yield "to continue from them: set spec.checkpoint.resume to Always and submit it again"
        yield "to start from step 0 and keep them under another name: submit it again with --fresh"
    elif job.failed:
        yield f"why: {command('logs')} --errors"
        yield f"when it is mended: {command('delete')} --wait, then submit it again; {_goes_on(job)}"
    elif job.suspended:
        yield f"let it go on: {command('resume')}"
    elif not job.raw.get("status"):
        yield f"nobody has looked at it yet: is the operator installed and well? {OPERATOR}"
    elif (admitted := job.condition("Admitted")) is not None and admitted.status == "False":
        yield admitted.message
    elif why := _kept_waiting(job):
        yield why
    elif job.state in ("Suspending", "Deleting"):
        yield "wait: the workers save a checkpoint first"
    else:
        yield f"watch it: {command('follow')}"
        yield f"what it prints: {command('logs')} -f"


def _models(job: Job) -> Iterator[str]:
    """After an early end the last one is some evaluations behind the best."""
    last, at = checkpoint_place(job), job.status.progress
    best = at.best if at is not None else None
    folder = step_dir_name(best.step) if best is not None else ""
    if last and best is not None and not last.endswith(folder):
        yield f"the best model ({best.metric} {best.value:.4g} at step {best.step}): {last.rpartition('/')[0]}/{folder}"
        yield f"the last one: {last}"
    elif last:
        yield f"the trained model: {last}"


def _kept_waiting(job: Job) -> str:
    """What to do about pods that cannot start; empty: they can."""
    ready = job.condition("WorkersReady")
    reason = ready.reason if ready is not None and ready.status == "False" else ""
    if reason in IMAGE_TROUBLE:
        return f"the image cannot be pulled: is {job.spec.get('image')!r} right, and may the node pull it? (spec.podTemplate.imagePullSecrets)"
    if ready is not None and reason == "Unschedulable":
        if "Insufficient" not in ready.message:
            return ready.message
        return "no node has room: lower spec.resources, or free or add nodes (kubectl describe nodes)"
    if reason == "WaitingForVolume":
        return (
            "no volume for its claim: is there a StorageClass, and does it give ReadWriteMany? Where all pods fit on one node, set "
            "spec.checkpoint.volume.accessModes to [ReadWriteOnce]; delete the job and its claim before you apply it again "
            f"(kubectl describe pvc {claim_name(job)})"
        )
    return ""


def _goes_on(job: Job) -> str:
    kept = job.status.checkpoint
    committed = kept.last_committed if kept is not None else None
    step = committed.step if committed is not None else (kept.inherited_step if kept is not None else None)
    if step is None and job.spec.get("command"):
        return "it goes on from what it has saved itself"
    if not step:
        return "it starts from step 0"
    return f"it goes on from step {step}{describe_resume_condition(job)}"


def describe_resume_condition(job: Job) -> str:
    """Return the clause that qualifies "a new job continues from these checkpoints"; empty if it always does."""
    policy = (job.spec.get("checkpoint") or {}).get("resume")
    if job.spec.get("command") or policy == ResumePolicy.ALWAYS:
        return ""
    if policy == ResumePolicy.NEVER:
        return " unless it is submitted with --fresh or spec.checkpoint.resume: Never again"
    return " if its entrypoint, args, image and env are unchanged, or with spec.checkpoint.resume: Always"


def checkpoint_place(job: Job) -> str:
    """`claim digits-checkpoints, digits/checkpoints/step-00000300`; empty when there is none."""
    kept = job.status.checkpoint
    committed = kept.last_committed if kept is not None else None
    if committed is not None:
        path = committed.path or f"{job.name}/checkpoints"
    elif kept is not None and kept.inherited_path:
        path = kept.inherited_path
    else:
        return ""
    claim = claim_name(job)
    return f"claim {claim}, {path}" if claim else path
