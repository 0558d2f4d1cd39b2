"""Prints the demo's final report: accuracy, recovery figures, output locations and suggested commands."""

from __future__ import annotations

from rich.console import Console
from rich.table import Table

from dev.demo.watcher import DemoOutcome
from disttrain.sdk import Job
from disttrain_api.status import RecoveryEvent

EXPECTED_ACCURACY = 0.95
"""The example reaches at least 0.97. A broken recovery or sample order stays below this threshold."""
LOCAL_NEXT_STEPS = """
Next steps:
  export PATH=$PWD/.venv/bin:$PATH
  disttrain run --local --workers 2 -- python examples/text/train.py
  disttrain run --local --workers 2 -- python YOUR_SCRIPT.py"""


def print_report(outcome: DemoOutcome, namespace: str | None) -> bool:
    """Print the report, and return whether the job recovered, succeeded and reached the expected accuracy.

    `namespace` is None for a run without a cluster.
    """
    console = Console()
    job = outcome.job
    if job is None or not job.succeeded:
        console.print(f"\nThe job did not succeed: {_describe_failure(outcome)}", markup=False)
        return False
    accuracy = _get_accuracy(job)
    table = Table(title="Report", show_header=False)
    for name, value in _build_rows(outcome, job, accuracy, is_local=namespace is None):
        table.add_row(name, value)
    console.print(table)
    console.print(LOCAL_NEXT_STEPS if namespace is None else _format_next_steps(job, namespace), markup=False)
    if outcome.killed is None:
        console.print("The job ended before a worker could be killed, so recovery was not tested.", markup=False)
    elif not _has_recovered(job):
        console.print("No recovery from one of the two faults is recorded in the job's status.", markup=False)
    return accuracy is not None and accuracy >= EXPECTED_ACCURACY and outcome.killed is not None and _has_recovered(job)


def _describe_failure(outcome: DemoOutcome) -> str:
    if outcome.job is None:
        return "it was deleted"
    failed = outcome.job.condition("Failed")
    return outcome.abort_reason or (failed.message if failed is not None else f"it is {outcome.job.state}")


def _get_accuracy(job: Job) -> float | None:
    progress = job.status.progress
    return (progress.metrics or {}).get("accuracy") if progress is not None else None


def _list_recoveries(job: Job) -> list[RecoveryEvent]:
    recovery = job.status.recovery
    events = [*(recovery.history or ()), recovery.last] if recovery is not None else []
    restored = (event for event in events if event is not None and event.restored_step is not None)
    return sorted(restored, key=lambda event: event.incarnation or 0)


def _has_recovered(job: Job) -> bool:
    """Return whether the job has recovered from the NaN and from the kill, whose class depends on who notices it."""
    return {event.failure_class == "NonFinite" for event in _list_recoveries(job)} == {True, False}


def _describe_recovery(event: RecoveryEvent) -> str:
    """Take all figures from one record. The progress that a client sees at the kill is several seconds old."""
    seconds = f" in {event.recover_seconds:.1f} s" if event.recover_seconds is not None else ""
    return (
        f"training stopped after step {event.step}\n"
        f"resumed from step {event.restored_step} ({event.source}){seconds}\n"
        f"repeated steps: {event.lost_steps}"
    )


def _build_rows(outcome: DemoOutcome, job: Job, accuracy: float | None, *, is_local: bool) -> list[tuple[str, str]]:
    status = job.status
    saved = status.checkpoint.last_committed if status.checkpoint is not None else None
    rows = [
        ("accuracy", f"{accuracy:.4f} (expected at least {EXPECTED_ACCURACY})" if accuracy is not None else "unknown"),
        ("steps", str(status.progress.step if status.progress is not None else 0)),
        ("training time", f"{outcome.seconds:.0f} s since {'the start' if is_local else 'kubectl apply'}"),
    ]
    for event in _list_recoveries(job):
        fault = "NaN weights" if event.failure_class == "NonFinite" else f"lost {event.pod}"
        rows.append((fault, _describe_recovery(event)))
    if saved is not None:
        job_dir = str(saved.path).split("/checkpoints/step")[0]
        claim = "" if is_local else f"claim {job.name}-checkpoints: "
        rows += [
            ("checkpoint", f"step {saved.step}, {saved.digest[:19]}…"),
            ("location", f"{claim}{saved.path}"),
            ("logs", f"{claim}{job_dir}/logs" + ("" if is_local else ", or `disttrain logs`")),
        ]
    return rows


def _format_next_steps(job: Job, namespace: str) -> str:
    return "\n".join(
        [
            "\nNext steps:",
            "  eval $(.venv/bin/python -m dev.cluster env); export PATH=$PWD/.venv/bin:$PATH",
            f"  kubectl get dtj -n {namespace} -o wide",
            f"  disttrain describe {job.name} -n {namespace}",
            f"  disttrain logs {job.name} -n {namespace} --rank 0",
            "  make install    # adds the image for the other examples and your scripts",
            "  make cluster-down",
        ]
    )
