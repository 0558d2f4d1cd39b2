"""The seeds, the checks of paths and the names of folders in a set-up that runs again."""

from __future__ import annotations

import json
import os
import pickle
import random
import runpy
import shutil
import sys
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import pytest

from disttrain_contract import env
from disttrain_runtime.instrumentation.files import folders
from disttrain_runtime.instrumentation.files.probes import PathProbes
from disttrain_runtime.instrumentation.set_up.record import ProgramStart, SetUpRecord
from disttrain_runtime.instrumentation.set_up.seeds import SetUpSeeds
from disttrain_runtime.rank.training_start import StartKind
from disttrain_runtime.system.procfs import list_open_files


def run_check(folder, source, earlier):
    """Run a set-up, and return its probes and whether it has reached training or has resumed."""
    script = folder / "train.py"
    body = "".join(f"    {line}\n" for line in source.splitlines())
    script.write_text(f"import os, sys\ndef main(out, args):\n{body}    return 'trains'\n")
    main = runpy.run_path(str(script))["main"]
    probes = PathProbes(earlier, may_hide=True, on_new_path=list)
    try:
        return probes, main(folder / "out", SimpleNamespace(resume=False, overwrite=False))
    finally:
        probes.close()


@pytest.mark.parametrize(
    ("source", "outcome"),
    [
        ("os.makedirs(out)", "trains"),
        ("assert not out.exists()", "trains"),
        ("if not args.resume and isinstance(out, os.PathLike) and out.is_dir(): raise FileExistsError", "trains"),
        ("if os.path.exists(out / 'last.pt') and not args.resume:\n  print('exists')\n  return -1", "trains"),
        ("os.makedirs(out, exist_ok=True)\nif len(os.listdir(out)) > 0: sys.exit(1)", "trains"),
        ("out.mkdir(exist_ok=True)\nif any(os.scandir(out)): sys.exit(1)", "trains"),
        ("found = out.exists()\nif found and not args.overwrite: raise ValueError", "trains"),
        ("if out.exists():\n  if args.resume: load()\n  else: raise ValueError", "trains"),
        ("if out.exists(): return str('resumes')", "resumes"),
        ("if out.exists():\n  if not os.listdir(out): raise ValueError\n  return str('resumes')", "resumes"),
        ("if not out.is_dir(): return 'trains'\nreturn 'resumes'", "resumes"),
    ],
)
def test_folder_is_hidden_only_from_refusal(tmp_path, source, outcome):
    first, _ = run_check(tmp_path, source, SetUpRecord(seed=""))
    (tmp_path / "out").mkdir(exist_ok=True)
    (tmp_path / "out/last.pt").touch()
    earlier = SetUpRecord(seed="", absent=list(first.absent), created=list(first.created))
    assert run_check(tmp_path, source, earlier)[1] == outcome


@pytest.mark.parametrize("source", ["out.mkdir()", "if out.exists(): raise FileExistsError"])
def test_folder_of_user_is_still_refused(tmp_path, source):
    (tmp_path / "out").mkdir()
    with pytest.raises(FileExistsError):
        run_check(tmp_path, source, SetUpRecord(seed=""))


@pytest.mark.parametrize("create", ["os.makedirs(path)", "path.mkdir(parents=True)"])
@pytest.mark.parametrize("name", ["out", "runs/today/out"])
@pytest.mark.parametrize("caller", ["train.py", "site-packages/library.py"])
def test_peer_may_create_folder_while_record_is_written(tmp_path, caller, name, create):
    path, make_folder, records = tmp_path / name, os.mkdir, []

    def write_record():
        records.append({*probes.absent, *probes.created})
        for folder in (*reversed(path.parents), path):
            with suppress(FileExistsError):
                make_folder(folder)

    code = compile(f"if not os.path.exists(path): {create}", tmp_path / caller, "exec")
    probes = PathProbes(SetUpRecord(seed=""), may_hide=True, on_new_path=write_record)
    try:
        exec(code, {"__name__": Path(caller).stem, "os": os, "path": path})
    finally:
        probes.close()
    assert len(records) == 1 and str(path) in records[0]


def test_new_folder_is_recorded_with_its_parents(tmp_path):
    records = []
    probes = PathProbes(SetUpRecord(seed=""), may_hide=True, on_new_path=lambda: records.append(set(probes.created)))
    try:
        (tmp_path / "runs/out").mkdir(parents=True)
    finally:
        probes.close()
    assert records == [{str(tmp_path / "runs"), str(tmp_path / "runs/out")}]


@pytest.mark.parametrize(
    ("old", "new", "pairs"),
    [
        ("/o/exp", "/o/exp2", {"/o/exp2": "/o/exp"}),
        ("/o/2030-01-01/23-59/w", "/o/2030-01-02/00-01/w", {"/o/2030-01-02/00-01": "/o/2030-01-01/23-59"}),
        ("20300101", "20300102", {"/o/run-20300102": "/o/run-20300101"}),
        ("/o/small", "/o/large", {}),
    ],
)
def test_names_are_paired(old, new, pairs):
    found = folders.find_pairs({"out": old}, {"out": new}, ["/o/run-20300101/best.pt"])
    assert found == {Path(new): Path(old) for new, old in pairs.items()}


def test_secrets_and_old_folders_are_not_recorded(tmp_path):
    (tmp_path / "data.bin").touch()
    os.utime(tmp_path / "data.bin", (1, 1))
    variables = {"key": "abc/def", "data": tmp_path, "out": str(tmp_path / "out")}
    assert list(folders.list_names({}, variables.items(), 2)) == ["out"]


def test_only_continued_training_gets_same_seed(tmp_path, monkeypatch):
    def start(job, incarnation, resume="Always"):
        monkeypatch.setenv(env.JOB_DIR, str(tmp_path))
        monkeypatch.setenv(env.PREFIX + "JOB_UID", job)
        monkeypatch.setenv(env.INCARNATION, str(incarnation))
        monkeypatch.setenv(env.RUN, json.dumps({"checkpoint": {"resume": resume}}))
        return ProgramStart(["python", "-u", "train.py"], is_agents_child=True)

    first = start("a", 1)
    seed = first.record.seed
    first.save_draft()
    assert start("a", 2).record.seed != seed
    first = start("a", 2)
    first.save()
    seed = first.record.seed
    (tmp_path / "checkpoints/call-0001/step-00000001").mkdir(parents=True)
    assert start("a", 3).record.seed == start("b", 1).record.seed == seed
    assert seed not in (start("a", 2).record.seed, start("b", 1, "Never").record.seed)
    shutil.rmtree(tmp_path / "checkpoints")
    assert start("b", 1).record.seed != seed


@pytest.mark.torch
@pytest.mark.parametrize("habit", ["unseeded", "forks", "seeds", "loads"])
def test_own_resume_repeats_only_numbers_that_script_has_chosen(monkeypatch, habit):
    import numpy as np
    import torch

    def get_states():
        return random.getstate(), np.random.get_state(), torch.get_rng_state()

    def draw():
        return [random.random(), np.random.rand(), torch.rand((), dtype=torch.float64).item()]

    monkeypatch.delitem(sys.modules, "opacus", raising=False)  # With it, torch is always seeded again.
    saved = get_states()

    def start():
        seeds = SetUpSeeds("secret", is_repeated=True)
        own = np.random.default_rng()
        in_set_up = [*draw(), own.random()]
        pickle.dumps(np.random.seed)
        states = get_states() if habit == "forks" else saved
        if habit in ("forks", "seeds"):
            for seed in (random.seed, np.random.seed, torch.manual_seed):
                seed(1)
        if habit in ("forks", "loads"):
            for load, state in zip((random.setstate, np.random.set_state, torch.set_rng_state), states, strict=True):
                load(state)
        seeds.end(StartKind.NOT_RESTORED)
        return in_set_up, draw(), own.random()

    first, second = start(), start()
    assert first[0] == second[0] and first[2] != second[2]
    assert len({*first[1], *second[1]}) == (3 if habit in ("seeds", "loads") else 6)


@pytest.mark.torch
def test_padded_step_is_not_a_date():
    from disttrain_runtime.integrations.loops.outputs import _is_dated

    assert not _is_dated(Path("step-00000200.pt"), Path("step-00000100.pt"))
    assert _is_dated(Path("20300102-000100"), Path("20300101-235900"))


def test_other_thread_closes_file_during_listing(tmp_path, monkeypatch):
    read_link = os.readlink

    def close_and_read(link):
        if read_link(link) == other.name:
            other.close()
        return read_link(link)

    with (tmp_path / "own").open("w") as own, (tmp_path / "other").open("w") as other, monkeypatch.context() as patches:
        patches.setattr(os, "readlink", close_and_read)
        assert {*list_open_files().values()} & {own.name, other.name} == {own.name}
