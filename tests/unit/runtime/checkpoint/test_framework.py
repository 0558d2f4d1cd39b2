"""Checkpoints in a framework's own format, on a real directory."""

from __future__ import annotations

import errno
import hashlib
import itertools
import shutil
import time
from dataclasses import replace
from pathlib import Path

import pytest

from disttrain_contract.env import CheckpointConfig, RunConfig
from disttrain_contract.messages import Checkpoint, CheckpointProblem, LossSpike, RemoteCopy, Restore
from disttrain_runtime.checkpoint import chosen_step, space
from disttrain_runtime.checkpoint.continuation import Module
from disttrain_runtime.checkpoint.drafts import CheckpointOverwrittenError, ScriptCheckpoint, seal_draft
from disttrain_runtime.checkpoint.framework import CallIdentity, FrameworkCheckpoints
from disttrain_runtime.checkpoint.framework.calls import CallRecord, choose_directories, hash_without_times
from disttrain_runtime.checkpoint.interval import FailureHistory, write_history
from disttrain_runtime.checkpoint.manifest import FileEntry, RejectedError, decode, encode
from disttrain_runtime.checkpoint.read_back import ALWAYS_VERIFY_BYTES
from disttrain_runtime.checkpoint.remote.objects import SMALL_FILE_BYTES
from disttrain_runtime.config import JobIdentity, RankInfo, WorkerConfig
from disttrain_runtime.errors import EntrypointError, FencedError, InexactRecoveryError, RunChangedError
from disttrain_runtime.rank.reporting import Reporter
from support.scenarios.simulated_day import simulate_day

pytestmark = pytest.mark.torch

CALL = CallIdentity(framework="Trainer", model="m", settings={"epochs": "4"}, output_dir="out")


class Events(Reporter):
    def __init__(self):
        super().__init__(None, time.monotonic)
        self.sent = []

    def _send(self, event, body):
        self.sent.append(body)

    def last(self, kind):
        return [body for body in self.sent if isinstance(body, kind)][-1]


class Rank(FrameworkCheckpoints):
    """A new process that has begun its first call."""

    def __init__(
        self,
        folder,
        *,
        call=CALL,
        uid="a",
        incarnation=1,
        rank=0,
        args=(),
        script_limit=None,
        clock=time.monotonic,
        **checkpoint,
    ):
        self.events = Events()
        config = WorkerConfig(
            rank_info=RankInfo(rank=rank, world_size=2),
            identity=JobIdentity(job="job", job_uid=uid, incarnation=incarnation),
            run=RunConfig(command=("train.py",), args=args, checkpoint=CheckpointConfig(**checkpoint)),
            job_dir=folder / "job",
        )
        super().__init__(config, self.events, clock)
        self.begin_call(call, script_limit)
        self.join(config)

    def save(self, step, text="weights", **options):
        draft = self.committer.create_draft(step)
        (draft / "shards").mkdir()
        (draft / "shards/.metadata").write_text(text)
        self.committer.commit(draft, step, **options)
        assert self.committer.wait()
        return Path(self.events.last(Checkpoint).path)


def start(folder, **options):
    rank = Rank(folder, **options)
    rank.restore()
    return rank


def test_skips_damaged_and_torn_checkpoints(tmp_path):
    first = start(tmp_path)
    paths = [first.save(step) for step in (10, 20, 30)]
    (paths[2] / "shards/.metadata").unlink()
    (paths[1] / "shards/.metadata").write_text("WEIGHTS")
    first.committer.create_draft(40)

    second = Rank(tmp_path, incarnation=2)
    found = second.restore(tmp_path / "out/checkpoint-40")

    assert (found.path, found.step, found.is_verified, found.world_size) == (paths[0], 10, True, 2)
    assert second.events.last(Restore).skipped == (
        "step 40: it is incomplete, because its save was interrupted",
        "step 30: shards/.metadata is missing",
        "step 20: shards/.metadata does not match its digest",
    )


def test_retention_keeps_the_files_of_the_script(tmp_path):
    rank = start(tmp_path, keep=1)
    for step in (10, 20):
        own = tmp_path / f"job/out/checkpoint-{step}"
        own.mkdir(parents=True)
        (own / "optimizer.pt").write_text(str(step))
        path = rank.save(step, source=own)
    shutil.rmtree(own)  # The script's rotation must not affect the verified checkpoint either.

    assert [p.name for p in path.parent.glob("step-*")] == ["step-00000020"]
    assert (tmp_path / "job/out/checkpoint-10/optimizer.pt").read_text() == "10"
    assert (Rank(tmp_path).restore().path / "optimizer.pt").read_text() == "20"


def test_result_shares_no_file_with_the_script(tmp_path):
    own = tmp_path / "last.ckpt"
    own.write_text("first call")
    start(tmp_path).save(10, source=own, is_finished=True)
    own.write_text("second call")
    assert (Rank(tmp_path, incarnation=2).restore().path / "last.ckpt").read_text() == "first call"


@pytest.mark.parametrize("link", [True, False])
def test_overwritten_source_is_not_committed(tmp_path, link):
    (tmp_path / "draft").mkdir()
    (tmp_path / "last.ckpt").write_text("complete")
    source = ScriptCheckpoint(tmp_path / "last.ckpt", tmp_path / "draft", link=link)
    (tmp_path / "last.ckpt").write_text("torn")
    with pytest.raises(CheckpointOverwrittenError):
        seal_draft(tmp_path / "draft", source)
    source.close()


def test_identical_calls_have_their_own_checkpoints(tmp_path):
    first = start(tmp_path)
    first.save(40, "fold 1", is_finished=True)
    first.begin_call(CALL)
    assert first.restore().path is None
    first.save(10, "fold 2")

    restarted = Rank(tmp_path, incarnation=3)
    assert restarted.restore().is_finished
    restarted.begin_call(CALL)
    found = restarted.restore()
    assert (found.step, found.is_finished) == (10, False)


@pytest.mark.parametrize(("has_argument", "is_finished"), [(True, True), (True, False), (False, True)])
def test_programs_of_a_shell_line_have_their_own_checkpoints(tmp_path, monkeypatch, has_argument, is_finished):
    for incarnation, expected in ((1, None), (2, 40)):
        for fold in "12":
            monkeypatch.setattr("sys.argv", ["train.py", f"--fold={fold}" if has_argument else "--fold-from-env"])
            rank = Rank(tmp_path, incarnation=incarnation)
            found = rank.restore()
            assert (found.step or None) == expected
            if found.path is None:
                rank.save(40, fold, is_finished=is_finished)
            else:
                assert (found.path / "shards/.metadata").read_text() == fold


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [("--out=run-20260101-120000", "--out=run-20260101-120500", 10), ("--fold=0", "--fold=1", 0)],
)
def test_restart_resumes_only_with_the_same_arguments_except_for_times(tmp_path, monkeypatch, before, after, expected):
    monkeypatch.setattr("sys.argv", ["train.py", before])
    start(tmp_path).save(10)
    monkeypatch.setattr("sys.argv", ["train.py", after])
    assert Rank(tmp_path, incarnation=2).restore().step == expected


def test_hash_of_arguments_ignores_times_and_ranks():
    times = ("1798300800", "2026-12-26", "2026-12-26_16-04-41", "2026-12-26T16:04:41", "20261226_1604", "16:04")
    assert len({hash_without_times([f"--local-rank={i}", f"out/{t}"]) for i, t in enumerate(times)}) == 1
    settings = ("0", "1", "1234", "2024", "1e-4", "1e-5", "0.0001")
    assert len({hash_without_times(["--value", value]) for value in settings}) == len(settings)


def test_calls_with_one_model_have_their_own_snapshots(tmp_path):
    def identify(**changes):
        return Rank(tmp_path, call=replace(CALL, **changes)).identify_call()

    assert len({identify(), identify(settings={"epochs": "5"}), identify(output_dir="other"), identify(data=1)}) == 4
    assert identify(output_dir="out/2026-01-02_10-00-00") == identify(output_dir="out/2026-01-02_10-05-30")


@pytest.mark.parametrize("model", [CALL.model, "unrecognized"])
def test_checkpoint_of_another_format_is_refused_and_kept(tmp_path, model):
    first = start(tmp_path)
    first.save(10)
    first.finish()
    (path,) = tmp_path.rglob("step-*/manifest.json")
    old = encode(replace(decode(path.read_bytes())[0], format=2))[0]
    path.unlink()
    path.write_bytes(old)

    call = replace(CALL, model=model)
    for incarnation in (2, 3):
        with pytest.raises(EntrypointError, match="another version of disttrain wrote it in format 2"):
            start(tmp_path, call=call, incarnation=incarnation)
    assert path.read_bytes() == old
    assert Rank(tmp_path, call=call, uid="b", resume="Never").restore().step == 0


def record(position, *, is_finished=False, job_uid="a", **changes):
    return CallRecord(identity=replace(CALL, **changes), position=position, job_uid=job_uid, is_finished=is_finished)


@pytest.mark.parametrize(
    ("recorded", "call", "expected"),
    [
        pytest.param([record(1, is_finished=True), record(2, output_dir="2")], record(1, output_dir="2"), 2, id="skip"),
        pytest.param([record(1, is_finished=True)], record(1, output_dir="2"), 2, id="skip to a new fold"),
        pytest.param([record(1, output_dir="12:00")], record(1, output_dir="12:05"), 1, id="time in the name"),
        pytest.param([record(1, is_finished=True)], record(1, data=2), 2, id="skip to other data"),
        pytest.param([record(1, is_finished=True), record(2, data=2)], record(1, data=2), 2, id="skip to known data"),
        pytest.param([record(1, is_finished=True), record(2, data=2)], record(1, data=3), 3, id="other position"),
        pytest.param([record(1)], record(1, data=2), 1, id="data that changes in each run"),
        pytest.param([record(1, settings={"name": "a"})], record(1, settings={"name": "b"}), 1, id="generated name"),
        pytest.param([record(1)], record(1, settings={"epochs": "5"}, is_named=False), 2, id="drawn setting"),
        pytest.param([record(1)], record(1, settings={"epochs": "5"}), 1, id="length of a single call"),
        pytest.param([record(1, is_finished=True, output_dir="12:00")], record(1, output_dir="12:05"), 1, id="result"),
        pytest.param([record(1, is_finished=True)], record(1, settings={}), 2, id="skip to other settings"),
        pytest.param([record(1, iteration="1")], record(1, iteration="2"), 2, id="other iteration"),
        pytest.param([record(1)], record(1, model="other"), 2, id="other model"),
    ],
)
def test_chooses_the_directory_of_a_call(recorded, call, expected):
    records = {f"call-{r.position:04d}": r for r in recorded}
    assert choose_directories([call], records, allow_changes=False) == [f"call-{expected:04d}"]


def test_named_checkpoint_counts_only_when_the_call_first_begins(tmp_path):
    elsewhere, torn = tmp_path / "pretrained.ckpt", tmp_path / "last.ckpt"
    elsewhere.touch()
    assert Rank(tmp_path).restore(elsewhere, lambda _: 7).step == 7

    restarted = Rank(tmp_path, incarnation=2)
    assert restarted.restore(torn).path == elsewhere
    assert str(torn) in restarted.events.last(Restore).skipped[0]


def test_missing_starting_point_is_not_replaced_by_step_zero(tmp_path):
    gone, other = tmp_path / "checkpoint-8", tmp_path / "checkpoint-4"
    other.touch()
    Rank(tmp_path).restore(gone)
    for options in ({"incarnation": 2}, {"incarnation": 3}, {"uid": "b"}):
        with pytest.raises(EntrypointError, match="checkpoint-8, which no longer exists"):
            start(tmp_path, **options)

    rank = Rank(tmp_path, uid="b", incarnation=2)
    assert rank.restore(other).path == other
    rank.save(10)
    other.unlink()
    assert Rank(tmp_path, uid="b", incarnation=3).restore().step == 10


def test_rank_with_other_data_saves_into_the_directory_of_rank_zero(tmp_path):
    start(tmp_path, call=replace(CALL, data=1)).save(8, is_finished=True)
    zero = start(tmp_path, call=replace(CALL, data=2), incarnation=2)
    other = Rank(tmp_path, call=replace(CALL, data=1), incarnation=2, rank=1)
    other.call_name = zero.find_call_name()
    assert zero.find_call_name() == other.find_call_name() == "call-0002"


@pytest.mark.slow
def test_next_fold_takes_no_remote_checkpoint_of_a_finished_one(tmp_path):
    remote = f"file://{tmp_path}/bucket"
    first = start(tmp_path, remote=remote)
    for step in (4, 8):
        first.save(step, is_finished=step == 8)
        first.finish()
    first.begin_call(CALL)  # This stops the mirror process.

    shutil.rmtree(tmp_path / "job")
    next_fold = Rank(tmp_path, incarnation=2, remote=remote, call=replace(CALL, data=2))
    assert next_fold.restore().path is None
    assert len(next_fold.events.last(Restore).skipped) == 2
    next_fold.begin_call(CALL)


@pytest.mark.parametrize(("is_finished", "has_later_call"), [(True, True), (True, False), (False, True)])
def test_finished_call_before_state_in_memory_is_earlier(tmp_path, is_finished, has_later_call):
    start(tmp_path).save(8, is_finished=is_finished)
    rank = Rank(tmp_path, incarnation=2)
    rank.restore(has_later_call=has_later_call)
    assert rank.events.last(Restore).is_earlier_call == (is_finished and has_later_call)


def test_older_incarnation_cannot_commit(tmp_path):
    old = start(tmp_path)
    new = Rank(tmp_path, incarnation=2)
    new.resume(5)
    new.committer.wait()
    with pytest.raises(FencedError):
        old.save(10)
    assert not list(tmp_path.glob("job/checkpoints/*/step-*"))
    assert new.save(6).name == "step-00000006"


def test_resume_policy(tmp_path):
    start(tmp_path).save(40, is_finished=True)
    longer = {"args": ("--epochs=8",), "call": replace(CALL, settings={"epochs": "8", "seed": "1"})}

    same = start(tmp_path, uid="b")
    assert same.events.last(Restore).inherited_path
    with pytest.raises(RunChangedError):
        start(tmp_path, uid="c", **longer)
    found = Rank(tmp_path, uid="d", resume="Always", **longer).restore()
    assert (found.step, found.is_finished) == (40, False)
    assert Rank(tmp_path, uid="e", resume="Never").restore().path is None
    assert list(tmp_path.glob("job/previous/before-e/checkpoints/call-0001/step-00000040"))


def test_cadence_counts_from_the_restored_step(tmp_path):
    start(tmp_path).save(7)
    rank = start(tmp_path, every_steps=5)
    assert [step for step in range(7, 11) if rank.is_due(step)] == [10]
    rank.save(10)
    assert not rank.is_due(11)


def test_backdated_draft_counts_as_longer_save(tmp_path):
    rank = start(tmp_path)
    draft = rank.committer.create_draft(1)
    rank.committer.backdate_draft(draft, 3600)
    rank.committer.commit(draft, 1)
    assert rank.committer.wait()
    assert rank.committer.save_seconds >= 3600


@pytest.mark.parametrize(("is_default", "expected"), [(True, [1176, 1176, 445, 445]), (False, [80] * 4)])
def test_default_interval_follows_failures_that_need_a_checkpoint(tmp_path, is_default, expected):
    write_history(tmp_path / "job", FailureHistory(job_uid="a", save_seconds=8))
    intervals = []
    for incarnation, cause in enumerate(["start", "memory", "checkpoint", "stop"], 1):
        rank = Rank(
            tmp_path, incarnation=incarnation, every_seconds=60, has_default_interval=is_default, clock=lambda: 0.0
        )
        if cause == "memory":
            rank.resume(1, schedule=(0, 0.0))
        else:
            rank.restore()
        rank.committer.wait()
        first = 1176 if cause == "memory" else 80  # Otherwise the first checkpoint is early.
        assert next(now for now in range(2000) if rank._store.is_due(9, now)) == (first if is_default else 60)
        rank.save(incarnation, stalled_seconds=8)
        intervals.append(next(now for now in range(2000) if rank._store.is_due(9, now)))
        if cause == "checkpoint":
            rank.finish(is_result=False)
    assert intervals == expected


def test_default_saves_take_under_a_percent_of_a_simulated_day(tmp_path):
    saves = simulate_day(tmp_path)
    assert saves[0] == 60
    assert 40 <= len(saves) <= 86


def test_save_is_due_after_a_failed_mkdir(tmp_path, monkeypatch):
    def fail(*_, **__):
        raise OSError(errno.EIO, "Input/output error")

    rank = start(tmp_path, every_seconds=60)
    with monkeypatch.context() as patch:
        patch.setattr(Path, "mkdir", fail)
        assert rank.committer.create_draft(1) is None
    rank._clock = lambda: time.monotonic() + 61
    assert rank.is_due(2) and not rank.committer.is_committing


def test_failed_save_is_reported(tmp_path):
    rank = start(tmp_path)
    rank.committer.commit(rank.committer.create_draft(10), 10, source=tmp_path / "missing")
    assert not rank.committer.wait()
    assert rank.events.last(CheckpointProblem).step == 10
    assert Rank(tmp_path).restore().path is None


@pytest.mark.slow
def test_upload_ignores_the_response_to_an_abandoned_one(tmp_path):
    rank = Rank(tmp_path, rank=1, remote=f"file://{tmp_path}/bucket")
    shard = bytes(SMALL_FILE_BYTES + 1)
    (tmp_path / "shard").write_bytes(shard)
    entry = FileEntry("shard", len(shard), hashlib.sha256(shard).hexdigest())
    assert rank.committer.upload_files(tmp_path, 10, [entry]).poll(0) is None
    assert (
        "lost is missing" in rank.committer.upload_files(tmp_path, 20, [replace(entry, name="lost")]).poll(60).message
    )


def test_restores_from_remote_storage(tmp_path):
    remote = f"file://{tmp_path}/bucket"
    first = start(tmp_path, remote=remote)
    first.save(10, is_finished=True)
    first.finish()
    assert not first.events.last(RemoteCopy).reason

    shutil.rmtree(tmp_path / "job")
    second = Rank(tmp_path, incarnation=2, remote=remote)
    assert (second.restore().path / "shards/.metadata").read_text() == "weights"
    assert second.events.last(Restore).source == "remote"
    second.finish()

    shutil.rmtree(tmp_path / "job")
    next_fold = Rank(tmp_path, incarnation=3, remote=remote, call=replace(CALL, output_dir="fold-2"))
    assert next_fold.restore().path is None
    for rank in (first, second, next_fold):
        rank.begin_call(CALL)  # This stops the mirror process.


@pytest.mark.parametrize("name", ["../fence.json", "/etc/passwd", "a//b", "manifest.json"])
def test_manifest_cannot_leave_its_directory(tmp_path, name):
    manifest, _ = decode((start(tmp_path).save(1) / "manifest.json").read_bytes())
    with pytest.raises(RejectedError, match="invalid file"):
        decode(encode(replace(manifest, files=(replace(manifest.files[0], name=name),)))[0])


def test_edited_module_of_an_earlier_result_is_refused(tmp_path):
    old, new = (replace(CALL, modules={"losses": Module(file="losses.py", contents=text)}) for text in "ab")
    start(tmp_path, call=old).save(10, is_finished=True)
    with pytest.raises(RunChangedError, match=r"the edit of losses\.py"):
        start(tmp_path, uid="b", call=new)
    assert Rank(tmp_path, uid="c", call=old).restore().is_finished


def test_abandoned_call_takes_the_later_ones_with_it(tmp_path):
    def run_calls(incarnation):
        rank = Rank(tmp_path, incarnation=incarnation)
        for _ in range(3):
            yield rank
            rank.begin_call(CALL)

    for rank in run_calls(1):
        rank.restore()
        rank.save(10, is_finished=True)
    for rank in itertools.islice(run_calls(2), 2):
        rank.restore()
    rank.call_name = rank.find_call_name()
    rank.abandon_calls()
    assert [rank.restore().step for rank in run_calls(3)] == [10, 0, 0]


def run_stages(folder, incarnation, rate, **fields):
    """Yield a process in each of two calls. The settings of the second do not show that it builds on the first."""
    rank = Rank(folder, incarnation=incarnation, call=replace(CALL, settings={"rate": rate}, **fields))
    yield rank
    rank.begin_call(replace(CALL, model="second"))
    yield rank


@pytest.mark.parametrize(
    ("rate", "fields", "seconds", "steps"),
    [
        ("0.12345678", {}, 601, [10, 10]),
        ("0.12543678", {}, 601, [10, 10]),
        ("0.2", {}, 0, [0, 0]),
        ("0.2", {"has_search_library": True}, 601, [0, 0]),
        ("0.2", {}, 601, None),
        ("0.12543678", {"is_named": False}, 601, [10, 10]),
        ("0.2", {"is_named": False}, 601, None),
    ],
    ids=["same", "measured", "short", "search", "long", "measured in a retry loop", "long in a retry loop"],
)
def test_call_that_begins_again_takes_the_later_ones_with_it(tmp_path, monkeypatch, rate, fields, seconds, steps):
    monkeypatch.setattr(time, "time", lambda: 1e9)
    for is_finished, rank in zip([True, False], run_stages(tmp_path, 1, "0.12345678"), strict=True):
        rank.restore()
        rank.save(10, is_finished=is_finished)
    monkeypatch.setattr(time, "time", lambda: 1e9 + seconds)
    if steps is None:
        with pytest.raises(RunChangedError, match=r"\(rate\).* more than ten minutes"):
            next(run_stages(tmp_path, 2, rate, **fields)).restore()
        rate, steps = "0.12345678", [10, 10]
    assert [rank.restore().step for rank in run_stages(tmp_path, 3, rate, **fields)] == steps


def test_call_that_begins_again_without_a_checkpoint_is_reported(tmp_path):
    next(run_stages(tmp_path, 1, "0.1")).restore()
    (rank := next(run_stages(tmp_path, 2, "0.2"))).restore()
    assert rank.events.last(Restore).skipped == (
        "the state of call-0001: the call begins again, because of settings that have changed (rate)",
    )


def test_age_of_a_call_counts_from_its_first_start(tmp_path, monkeypatch):
    monkeypatch.setattr(time, "time", lambda: 1e9)
    start(tmp_path).save(10)
    monkeypatch.setattr(time, "time", lambda: 1e9 + 601)
    start(tmp_path, incarnation=2).save(20)
    rank = start(tmp_path, incarnation=3)
    rank.call_name = rank.find_call_name()
    assert rank.must_keep_calls()


def test_calls_share_one_wait_for_the_volume(tmp_path):
    rank = start(tmp_path)
    deadline = rank.committer.choose_result_deadline()
    rank.begin_call(CALL)
    rank.restore()
    assert rank.committer.choose_result_deadline() == deadline
    rank.save(10)
    assert rank.committer.choose_result_deadline() > deadline


def test_next_program_with_other_settings_does_not_continue_a_failed_one(tmp_path):
    start(tmp_path).save(10)
    assert Rank(tmp_path, call=replace(CALL, settings={})).restore().path is None


def test_checkpoints_of_other_calls_are_reported(tmp_path):
    start(tmp_path).save(10)
    rank = start(tmp_path, incarnation=2, call=replace(CALL, model="other"))
    assert rank.events.last(Restore).skipped == (
        "step 10 of call-0001: it belongs to another training call, which differs in the model",
    )


def test_rejected_checkpoint_is_skipped_and_kept(tmp_path):
    first = start(tmp_path)
    first.save(10)
    rejected = first.save(20)
    Rank(tmp_path, incarnation=2, rank=1).reject(Rank(tmp_path, incarnation=2).restore().digest, "head.weight differs")

    restarted = Rank(tmp_path, incarnation=3)
    assert restarted.restore().step == 10
    assert restarted.events.last(Restore).skipped == ("step 20: it was rejected after loading: head.weight differs",)
    restarted.save(25)
    assert rejected.exists()


def test_rejection_does_not_apply_to_a_new_save_of_the_step(tmp_path):
    first = start(tmp_path)
    first.save(10)
    first.save(20)
    first.reject(first.restore().digest, "head.weight differs")
    start(tmp_path, incarnation=2).save(20)
    assert Rank(tmp_path, incarnation=3).restore().step == 20


@pytest.mark.parametrize("has_remote", [False, True])
def test_job_fails_if_every_checkpoint_is_rejected(tmp_path, has_remote):
    rank = start(tmp_path, remote=f"file://{tmp_path}/bucket" if has_remote else None)
    rank.save(10)
    rank.finish()
    rank.reject(rank.restore().digest, "head.weight differs")
    with pytest.raises(InexactRecoveryError, match=r"step 10: .*head\.weight differs.*Always.*step 0"):
        rank.restore()
    rank.begin_call(CALL)  # This stops the mirror process.
    assert Rank(tmp_path, uid="corrected").restore().step == 10


def test_script_limit_waits_for_verification(tmp_path):
    rank = start(tmp_path, script_limit=1)
    first = rank.save(10)
    rank.committer.verifier.paused_until = float("inf")
    rank.save(20, "w" * ALWAYS_VERIFY_BYTES)
    assert first.exists()
    last = rank.save(30)
    assert list(last.parent.glob("step-*")) == [last]


@pytest.mark.slow
def test_failed_upload_does_not_discard_unsaved_result(tmp_path):
    rank = start(tmp_path, remote=f"file://{tmp_path}/bucket")
    shutil.rmtree(tmp_path / "bucket")
    (tmp_path / "bucket").touch()
    rank.save(10)
    rank.committer.abandon(rank.committer.create_draft(20), 20, "no room")
    assert not rank.finish()
    assert rank.events.last(RemoteCopy).reason
    rank.begin_call(CALL)  # This stops the mirror process.


def test_restart_from_memory_continues_schedule(tmp_path):
    old = start(tmp_path, every_steps=10)
    old.save(10)
    new = Rank(tmp_path, incarnation=2, every_steps=10)
    new.resume(25, schedule=old.committer.export_schedule())
    assert new.is_due(26)

    timed = Rank(tmp_path, incarnation=3, every_seconds=3600)
    timed.resume(12)
    timed.committer.wait()
    assert timed.is_due(13)
    timed.resume(12, schedule=old.committer.export_schedule())
    timed.committer.wait()
    assert not timed.is_due(13)
    timed.resume(12, schedule=(10, 3601))
    timed.committer.wait()
    assert timed.is_due(13)


def test_unfinished_save_has_no_schedule(tmp_path):
    rank = start(tmp_path)
    draft = rank.committer.create_draft(10)
    assert rank.committer.export_schedule() is None
    rank.committer.abandon(draft, 10, "the disk has failed")
    assert rank.committer.export_schedule() is None


def record_spike(rank, step):
    rank.steps.record_spike(LossSpike(step=step, loss=9.0, recent_maximum=1.0))
    return rank.steps.loss_spike.checkpoint_step


@pytest.mark.parametrize("limit", [{"keep": 1}, {"script_limit": 1}])
def test_keeps_checkpoints_before_first_and_latest_spike(tmp_path, limit):
    for incarnation, step in enumerate((10, 20, 30), 1):
        rank = start(tmp_path, incarnation=incarnation, **limit)
        rank.save(step)
        assert record_spike(rank, step + 5) == step
    rank.save(40)
    rank.save(50)
    assert rank.open_call().steps() == (50, 30, 10)


def test_full_volume_deletes_checkpoint_before_spike_last(tmp_path, caplog):
    rank = start(tmp_path)
    for step in (10, 20, 30):
        rank.save(step)
    assert record_spike(rank, 21) == 10
    assert space.make_room(rank.open_call(), rank._store.fence, 30)
    assert [record.args[0] for record in caplog.records if "make room" in record.msg] == [20, 10]


@pytest.mark.usefixtures("without_opacus")
def test_chosen_step_applies_once(tmp_path, monkeypatch):
    first = start(tmp_path)
    for step in (10, 20, 30):
        first.save(step, is_finished=step == 30)
    (first.open_call().checkpoints / "snapshot-00000025-x").mkdir()
    changed = {"uid": "b", "resume_from_step": 10, "resume": "Always", "call": replace(CALL, data=1)}
    with monkeypatch.context() as patch, pytest.raises(ZeroDivisionError):
        patch.setattr(chosen_step, "write_marker", lambda *_: 1 / 0)
        start(tmp_path, **changed)
    assert start(tmp_path, incarnation=2, **changed).committer.committed_step == 10
    start(tmp_path, incarnation=3, **changed).save(15)
    assert start(tmp_path, incarnation=4, **changed).committer.committed_step == 15
    moved = sorted(path.name for path in (tmp_path / "job/previous/after-step-10-b").iterdir())
    assert moved == ["snapshot-00000025-x", "step-00000020", "step-00000030"]


@pytest.mark.usefixtures("without_opacus")
def test_unusable_chosen_step_changes_nothing(tmp_path):
    first = start(tmp_path)
    saved = [first.save(step) for step in (10, 20, 30)]
    (saved[1] / "shards/.metadata").unlink()
    for step, call, own_step, message in [
        (15, CALL, 0, "Choose one of 10, 20, 30"),
        (20, CALL, 0, "is missing"),
        (10, replace(CALL, model="other"), 0, "another training call"),
        (10, CALL, 30, "its own save of step 30"),
    ]:
        with pytest.raises(EntrypointError, match=message):
            Rank(tmp_path, uid=message, call=call, resume_from_step=step).restore(own_step=own_step)
    assert start(tmp_path, uid="c").committer.committed_step == 30
    start(tmp_path, uid="d", call=replace(CALL, model="other")).save(10)
    with pytest.raises(EntrypointError, match="2 training calls"):
        start(tmp_path, uid="e", resume_from_step=10)


@pytest.mark.parametrize("is_remote_only", [True, pytest.param(False, marks=pytest.mark.slow)])
@pytest.mark.usefixtures("without_opacus")
def test_bucket_keeps_spike_and_abandoned_steps(tmp_path, monkeypatch, is_remote_only):
    monkeypatch.setenv("DISTTRAIN_JOB_DIR", str(tmp_path))
    (bucket := tmp_path / "bucket").mkdir()

    def start_pod(uid, incarnation, *steps, **options):
        options |= {"remote": bucket.as_uri(), "is_remote_only": is_remote_only, "keep": 1}
        rank = start(tmp_path / f"{uid}{incarnation}", uid=uid, incarnation=incarnation, **options)
        for step in steps:
            rank.save(step, str(step) * SMALL_FILE_BYTES)
            rank.finish()
        return rank

    first = start_pod("a", 1, 10)
    record_spike(first, 15)
    first.committer.poll()
    first.finish()
    start_pod("a", 2, 20, 30)
    assert start_pod("b", 1, 12, resume_from_step=10).events.last(Restore).step == 10
    assert start_pod("b", 2, 40, resume_from_step=10).events.last(Restore).step == 12
    assert [path.parent.name[:13] for path in bucket.rglob("abandoned.json")] == ["step-00000030"]
    large = [path for path in bucket.rglob("*") if path.stat().st_size == 2 * SMALL_FILE_BYTES]
    assert {path.read_text()[:2] for path in large} == {"30", "40"}


def test_restore_names_the_commit_of_a_lost_pod(tmp_path):
    lost = start(tmp_path)
    lost.save(120)
    commit, found = lost.events.last(Checkpoint), start(tmp_path, incarnation=2).events.last(Restore).checkpoint
    assert (found.step, found.path, found.digest, found.incarnation) == (120, commit.path, commit.digest, 1)
    assert start(tmp_path, uid="b").events.last(Restore).checkpoint is None
