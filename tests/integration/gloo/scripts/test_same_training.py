"""A state continues only its own training, with each client, from memory and from the volume.

`test_continuation.py` has all combinations for the decision alone, so each client gets only some of the changes here.
`test_task_update.py` has the client `Task`.
"""

import json
import re

import pytest

from disttrain_contract.agent_protocol import Revision
from disttrain_contract.messages import Failure
from support.harness.local_run import SCRIPTS
from support.harness.script_job import ScriptJob, save_every, write_earlier

pytestmark = pytest.mark.torch

LOSS = "def compute_loss(outputs, labels):\n    return (outputs - labels).square().mean()\n"
EDITS = {
    "comment": ("losses.py", f"# The error.\n{LOSS}"),
    "module": ("losses.py", LOSS.replace("square", "abs")),
    "edited rate": ("settings.json", '{"rate": 0.002}'),
}
DRAWS = {
    "name": {"name": "second", "folder": "out/2026-01-02_10-05-30"},
    "drawn rate": {"rate": 0.002},
    "drawn dropout": {"dropout": 0.3},
}


def create_job(folder, client, **checkpoint):
    return ScriptJob(
        folder, ["python", SCRIPTS / "same_training.py", client], ranks=1, env={"DRAWN": "{}"},
        framework=client if client in ("trainer", "lightning") else None, resume_loops=client == "loop",
        snapshot_every_steps=3, checkpoint=save_every(3, **checkpoint),
    )  # fmt: skip


def fail_once(folder, client, **drawn):
    (folder / "losses.py").write_text(LOSS)
    write_earlier(folder / "settings.json", '{"rate": 0.01}')
    job = create_job(folder, client)
    job._env["DRAWN"] = json.dumps(drawn)
    assert not job.start()
    return job


def apply_change(job, change):
    if change in EDITS:
        write_earlier(job.folder / EDITS[change][0], EDITS[change][1])
    job._env["DRAWN"] = json.dumps(DRAWS.get(change, {}))


def list_rates(job):
    return re.findall(r"rate=(\S+)", job.log)


@pytest.mark.parametrize(
    ("client", "source", "change"),
    [
        ("trainer", "memory", "module"),
        ("trainer", "memory", "name"),
        ("trainer", "volume", "drawn dropout"),
        ("lightning", "memory", "drawn rate"),
        ("lightning", "volume", "name"),
        ("lightning", "volume", "edited rate"),
        ("loop", "memory", "module"),
        ("loop", "memory", "drawn dropout"),
        ("loop", "volume", "comment"),
        ("loop", "volume", "edited rate"),
        ("protect", "memory", "comment"),
        ("protect", "memory", "edited rate"),
        ("protect", "volume", "drawn rate"),
    ],
)
def test_restart(tmp_path, client, source, change):
    job = fail_once(tmp_path, client)
    earlier = len(list_rates(job))
    apply_change(job, change)
    if source == "volume":
        job.memory.clear()
    # This Lightning module shows its rate only when the state is being loaded.
    job.run(failures=int((client, change) == ("lightning", "drawn rate")))

    steps = 12 if change.startswith("drawn") else 9
    assert list_rates(job)[earlier:] == ["0.002" if change.endswith("rate") else "0.01"] * steps
    if change in ("comment", "name"):
        job.assert_restored(source, 3, repeated_steps=2)
    elif change in EDITS:
        assert f"the effect of the edit of {EDITS[change][0]}" in job.recovery.unchecked
        assert job.restores == [f"{source} 3"] and not job.not_restored and not job.recovery.difference


@pytest.mark.parametrize(("search", "restores"), [({}, ["memory 3"]), ({"library": "optuna"}, [])])
def test_other_word_begins_again_only_in_a_search(tmp_path, search, restores):
    job = fail_once(tmp_path, "lightning")
    job._env["DRAWN"] = json.dumps({"word": "second", **search})
    assert job.run().restores == restores
    assert search or any("model.word" in each for each in job.recovery.unchecked)
    assert search or job.recovery.repeated_steps == 2, "the steps must show whether the word reaches the result"


@pytest.mark.parametrize(
    ("client", "trials", "rates"),
    [("loop", [0.002, 0.003], ["0.002"] * 12 + ["0.003"] * 12), ("trainer", [0.002], ["0.002"] * 12),
     ("loop", [0.01], ["0.01"] * 9)],
)  # fmt: skip
def test_updated_search_continues_only_the_same_trial(tmp_path, client, trials, rates):
    job = fail_once(tmp_path, client, trials=[0.01])
    earlier = len(list_rates(job))
    job._env["DRAWN"] = json.dumps({"trials": trials})
    assert job.start(revision=Revision(number=1, is_pending=True))
    assert list_rates(job)[earlier:] == rates


@pytest.mark.parametrize(
    ("client", "change"),
    [("trainer", "name"), ("lightning", "edited rate"), ("loop", "comment"), ("protect", "module")],
)
def test_new_job(tmp_path, client, change):
    fail_once(tmp_path, client)
    job = create_job(tmp_path, client)
    apply_change(job, change)
    if change in ("module", "edited rate"):
        for _ in range(2):  # The first attempt must not leave a record that the second takes for its own.
            assert not job.start() and not list_rates(job)
            failure = job.reports.of(Failure)[-1]
            assert failure.failure_class == "RunChanged" and f"the edit of {EDITS[change][0]}" in failure.message
        job = create_job(tmp_path, client, resume="Always")
    assert job.run().restores == ["volume 3"]
    assert list_rates(job) == ["0.002" if change == "edited rate" else "0.01"] * 9


@pytest.mark.parametrize(
    ("client", "change", "steps"),
    [("trainer", "name", 0), ("trainer", "drawn dropout", 12), ("lightning", "drawn rate", 12)],
)
def test_result(tmp_path, client, change, steps):
    job = fail_once(tmp_path, client).run()
    earlier = len(list_rates(job))
    apply_change(job, change)
    job.run(failures=int((client, change) == ("lightning", "drawn rate")))
    assert len(list_rates(job)) == earlier + steps
