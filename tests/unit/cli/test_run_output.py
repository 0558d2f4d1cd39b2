"""Tests what `disttrain run` prints while a job runs and when it ends."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest

from disttrain.cli.local_run import LocalRunView, load_job
from disttrain.cli.render import formatting
from disttrain.cli.render.progress_log import ProgressLog
from disttrain.cli.render.run_output import HEADER, OutputFilter
from disttrain.sdk import Job, JobUpdated
from disttrain.sdk.run.options import JobOptions
from support.api_objects import job

TRACEBACK = [HEADER, '  File "train.py", line 3, in main', "    step()", "KeyError: 'lr'"]


def build_job(kind: str, reason: str, message: str, **status: object) -> Job:
    condition = {"type": kind, "status": "True", "reason": reason, "message": message}
    return Job(
        job() | {"status": {"conditions": [condition | {"lastTransitionTime": "2020-01-01T00:00:00Z"}], **status}}
    )


def filter_lines(lines: list[str]) -> list[str]:
    output: OutputFilter[int] = OutputFilter()
    return [text for line in lines for text in output.feed(0, line)] + [text for _, text in output.flush()]


@pytest.mark.parametrize("ranks", [0, 2])
def test_traceback_is_printed_once(ranks: int, capfd: pytest.CaptureFixture[str]) -> None:
    view = LocalRunView(sys.stderr)
    for line in TRACEBACK * 3:
        for rank in range(ranks):
            view.show_output(rank, f"[rank {rank}] [rank{rank}]: {line}\n".encode())
    last = {"class": "CodeError", "cause": TRACEBACK[-1], "traceback": "\n".join(TRACEBACK)}
    view.show_summary(build_job("Failed", "ProgramError", TRACEBACK[-1], recovery={"count": 2, "last": last}), Path())
    printed = capfd.readouterr().err
    assert printed.count(HEADER) == printed.count("│     step()") == 1  # The summary repeats the user's frames.
    assert " \n" not in printed
    assert "0 of 5 used (progress refills it" in " ".join(printed.split())


def test_different_and_unfinished_tracebacks_are_printed() -> None:
    other_frame = [line.replace("3", "4") for line in TRACEBACK]
    lines = [*TRACEBACK, *other_frame, *TRACEBACK[:-1], "KeyError: 'x'", *TRACEBACK[:2], *TRACEBACK[:3]]
    assert filter_lines(lines) == lines


def test_text_around_a_repeated_traceback_is_kept() -> None:
    repeated = filter_lines([*TRACEBACK, f"shard 2: {HEADER}", *TRACEBACK[1:]])
    assert repeated[-1] == "shard 2: KeyError: 'lr' (same traceback as above)"
    prefixed = [f"E {line}" for line in TRACEBACK * 2]
    assert filter_lines(prefixed) == prefixed


def test_exception_group_is_not_held_back() -> None:
    output: OutputFilter[int] = OutputFilter()
    for line in (f"  + Exception Group {HEADER}", *(f"    | {line}" for line in TRACEBACK)):
        assert output.feed(0, line) == [line]


def test_lines_that_the_status_repeats_are_omitted() -> None:
    own = ["step 5  mean loss 0.31", "rank 1 failed: no"]
    repeated = ["disttrain: step 3/9  epoch 0  mean loss 0.5  4 samples/s", "[agent] rank 1 failed: out of memory"]
    assert filter_lines(own + repeated) == own


def test_changed_run_is_explained_once(capfd: pytest.CaptureFixture[str]) -> None:
    last = {"class": "RunChanged", "rank": 0, "cause": "args differ"}
    failed = build_job("Failed", "RunChanged", "args differ", recovery={"last": last})
    view = LocalRunView(sys.stderr)
    for line in (*TRACEBACK[:-1], "disttrain_runtime.errors.RunChangedError: args differ"):
        view.show_output(0, f"[rank 0] {line}\n".encode())
    view.show_state(dict(failed.raw), [])
    view.show_summary(failed, Path())
    printed = capfd.readouterr().err
    assert printed.count("args differ") == 1 and "rank 0" not in printed


def test_missing_script_is_printed_once_before_the_result(capfd: pytest.CaptureFixture[str]) -> None:
    error = "/usr/bin/python3: can't open file '/job/trian.py': [Errno 2] No such file or directory"
    last = {"class": "EntrypointError", "rank": 0, "cause": error}
    failed = build_job("Failed", "EntrypointError", f"rank 0 on mnist-0: {error}", recovery={"last": last})
    view = LocalRunView(sys.stderr)
    for rank in range(2):
        view.show_output(rank, f"[rank {rank}] {error}\n".encode())
    view.show_state(dict(failed.raw), [])
    assert capfd.readouterr().err.count(error) == 1
    view.show_summary(failed, Path())
    assert capfd.readouterr().err.count(error) == 1


def test_traffic_is_shown_with_a_unit() -> None:
    progress = {"step": 9, "metrics": {"accuracy": 0.5, "sentBytesPerStep": 2048}}
    assert (
        formatting.format_progress(Job(job() | {"status": {"progress": progress}})) == "accuracy 0.5, sent 2 KiB/step"
    )


@pytest.mark.parametrize(("reason", "tone"), [("Preparing", ""), ("WaitingForSource", "bad")])
def test_preparation_is_a_problem_only_if_blocked(reason: str, tone: str) -> None:
    condition = {"type": "WorkersReady", "status": "False", "reason": reason, "message": "pod mnist-0: cloning"}
    status = {"conditions": [condition | {"lastTransitionTime": "2020-01-01T00:00:00Z"}]}
    assert [line.tone for line in ProgressLog().lines(JobUpdated(Job(job() | {"status": status})))] == [tone]


def test_second_message_has_new_time() -> None:
    log = ProgressLog()
    first, second = (log.lines(JobUpdated(build_job("RecoveryExact", "ChecksPassed", text)))[0] for text in "ab")
    assert first.time and second.time and first.time < second.time


def test_slow_job_and_inherited_checkpoint() -> None:
    slow = Job(
        job() | {"status": {"progress": {"step": 9, "samplesPerSecond": 0.04}, "checkpoint": {"inheritedStep": 8}}}
    )
    assert formatting.format_progress(slow) == "0.04 samples/s"
    assert formatting.format_checkpoint(slow) == "step 8"


def test_local_file_needs_no_image_or_volume(tmp_path: Path) -> None:
    spec = {"command": ["python", "train.py"], "checkpoint": {"keep": 2}}
    (tmp_path / "job.json").write_text(json.dumps(job() | {"metadata": {"name": "a"}, "spec": spec}))
    loaded, _ = load_job(JobOptions(filename=str(tmp_path / "job.json")))
    assert loaded["spec"]["checkpoint"].keys() == {"keep", "volume"}
