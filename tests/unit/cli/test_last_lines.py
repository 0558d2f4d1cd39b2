"""The output about a failed or stopped job ends with its error, the stored step and a command that continues."""

import io
import shlex
from pathlib import Path
from unittest import mock

import pytest
from rich.console import Console

from disttrain.cli import follow
from disttrain.cli.render import rerun
from disttrain.cli.render.progress_log import ProgressLog
from disttrain.sdk import Job, JobUpdated
from support.api_objects import condition, job

VOLUME = {"volume": {"size": "1Gi"}}
ARCHIVE = {"archive": {"sha256": "0" * 64}}
STORED = {"storedSnapshotStep": 290, "lostSteps": 10, "lastCommitted": {"step": 200, "digest": "d"}}
TRACEBACK = (
    'Traceback (most recent call last):\n  File "train.py", line 9, in <module>\n    trainer.train()\n'
    '  File "/x/site-packages/trainer.py", line 5, in evaluate\n    compute()\n'
    "  File \"train.py\", line 3, in compute\n    result.logits\nAttributeError: no 'logits'\n"
)


def build_job(reason="ProgramError", message="it failed", stored=STORED, **spec):
    last = {"class": "CodeError", "rank": 1, "pod": "mnist-1", "traceback": TRACEBACK}
    status = {"progress": {"step": 300}, "checkpoint": stored, "recovery": {"last": last}}
    status["instrumentation"] = {"integration": "Trainer", "recovery": "Memory"}
    status["conditions"] = [condition("Failed", "True", reason, message)] if reason else []
    return Job(job(**{"checkpoint": VOLUME, "command": ["python", "train.py"], **spec}) | {"status": status})


def parse(cli, line):
    """Return the arguments with which the command line calls `run_locally`."""
    with mock.patch("disttrain.cli.local_run.run_locally", return_value=0) as run:
        assert cli(*shlex.split(line)[1:]).code == 0
    return run.call_args.args


def test_local_command_has_all_options_and_continues(cli):
    given = "--local --fresh --workers 2 --no-preflight -e 'A=b c' --output-dir old -- python train.py --fresh 'x y'"
    stored, advice = rerun.for_local_run(build_job(), Path("/my runs"), parse(cli, f"disttrain run {given}")[3])
    assert stored == "step 290 is stored in a snapshot, so 10 steps will be repeated"
    options, directory, *_ = parse(cli, advice.partition("run: ")[2])
    assert (directory, options.resume, options.workers, options.preflight) == (Path("/my runs"), "Always", 2, False)
    assert (options.env, options.command) == (("A=b c",), ("python", "train.py", "--fresh", "x y"))


def test_stopped_run_continues_only_unchanged_and_hides_credentials(cli):
    invocation = parse(cli, "disttrain run --local --output-dir run -e DB_PASSWORD=hunter2 python t.py")[3]
    assert rerun.for_local_run(build_job(reason=None), Path("run"), invocation)[1] == (
        'to continue: disttrain run --local --output-dir run --env DB_PASSWORD="$DB_PASSWORD" -- python t.py'
    )


@pytest.mark.parametrize("has_shown", [False, True])
def test_cluster_run_ends_with_traceback_step_and_command(has_shown):
    failed = build_job(message="it failed. After a fix, use kubectl", source=ARCHIVE)
    invocation = rerun.Invocation([("--name", "mnist"), ("--workers", "2"), ("--exclude", "data")], ["python", "x"])
    output = io.StringIO()
    follow.summary(failed, Console(file=output, width=200), "disttrain", lambda _: has_shown, invocation)
    text = output.getvalue()
    *_, error, stored, command = text.splitlines()
    assert error == "  │ AttributeError: no 'logits'" and "step 290" in stored
    assert (
        command.endswith("--checkpoint-resume Always --exclude data -- python train.py") and "--resume mnist" in command
    )
    assert text.count("result.logits") == 1 and ("site-packages" in text) != has_shown and "kubectl" not in text


def test_held_job_is_continued_with_an_update():
    raw = dict(build_job(reason=None, source=ARCHIVE).raw)
    raw["status"]["hold"] = {"since": "2020-01-01T00:00:00Z", "reason": "ProgramError", "message": "it failed"}
    output = io.StringIO()
    view = follow.FollowView(Console(file=output, width=200))
    for _ in range(2):
        view.show(JobUpdated(Job(raw)))
    assert output.getvalue().count("result.logits") == output.getvalue().count("disttrain run --update mnist") == 1


@pytest.mark.parametrize("spec", [{}, {"source": {"git": {"repository": "https://example.com/code.git"}}}])
def test_held_job_reads_its_branch_or_volume_again_only_with_an_update(spec):
    assert "disttrain run --update mnist" in rerun.for_held_job(build_job(reason=None, **spec))[-1]


def test_job_with_only_a_bucket_names_its_checkpoint():
    stored = {"lastCommitted": {"step": 200, "digest": "d"}, "uploaded": True, "lostSteps": 100}
    failed = build_job(stored=stored, checkpoint={"remote": "s3://b/p"})
    assert rerun.for_job(failed)[0] == "step 200 is stored in the bucket, so 100 steps will be repeated"


def test_command_waits_for_the_stored_step(monkeypatch):
    monkeypatch.setattr(follow, "STORE_POLL_SECONDS", 0)
    client = mock.Mock(**{"get_job.side_effect": [build_job(stored=None), build_job()]})
    assert follow.wait_for_stored_step(client, build_job(stored=None)).status.checkpoint.stored_snapshot_step == 290


def test_wrong_result_is_explained_only_in_the_summary():
    failed = build_job("NonFiniteWeights", "the program has finished, but its training has diverged")
    assert "diverged" not in str(ProgressLog().lines(JobUpdated(failed))) and not rerun.for_job(failed)


def test_unchecked_state_is_named_once():
    log = ProgressLog()
    first = "not checked: the effect of the edit of the script; checked: optimizer state"
    messages = [first, f"{first}; 3 repeated steps had the same losses as before", first.replace(";", ", a queue;")]
    printed = []
    for message in messages:
        status = {"conditions": [condition("RecoveryExact", "Unknown", "StateNotChecked", message)]}
        printed += [line.message for line in log.lines(JobUpdated(Job(job() | {"status": status})))]
    assert printed == [messages[0], messages[2]]
