"""A job that repeats steps ends with the files of one that does not, and its logs have every step."""

import pytest

from support.harness.local_run import SCRIPTS
from support.harness.script_job import ScriptJob, save_every
from support.written_files import assert_written_files

pytestmark = pytest.mark.torch


def create_job(folder, framework, faults, checkpoint):
    command = ["python", SCRIPTS / "file_writers.py", framework]
    settings = {"checkpoint": checkpoint, "snapshot_every_steps": 5}
    return ScriptJob(folder, command, framework=framework, ranks=1, env={"FAULTS": faults}, **settings)


def test_recoveries_from_memory(tmp_path):
    job = create_job(tmp_path, "lightning", "kill@9 kill@14", save_every(1000)).run(failures=2)
    assert job.restores == ["memory 5", "memory 10"]
    assert_written_files(job.job_dir)


def test_new_job_from_checkpoint(tmp_path):
    lost = create_job(tmp_path, "trainer", "wait@14", save_every(8))
    assert not lost.start(until=lambda: "reached the fault" in lost.log)
    job = create_job(tmp_path, "trainer", "", save_every(8)).run()
    assert job.restores == ["volume 10"]
    assert_written_files(job.job_dir)


READS_ITS_ROWS = """
import os, torch
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for step in range(1, 13):
    model(torch.ones(1)).backward()
    optimizer.step()
    optimizer.zero_grad()
    with open("rows.txt", "a") as file:
        print(step, os.getpid(), file=file)
    if step == 8 and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
        os._exit(1)
print("steps", [int(row.split()[0]) for row in open("rows.txt")])
"""


def test_script_reads_each_row_once(tmp_path):
    (tmp_path / "train.py").write_text(READS_ITS_ROWS)
    job = ScriptJob(tmp_path, ["python", "train.py"], ranks=1, resume_loops=True, snapshot_every_steps=5)
    assert job.run(failures=1).restores == ["memory 5"]
    assert f"steps {list(range(1, 13))}" in job.log
    assert len((tmp_path / "rows.txt").read_text().splitlines()) == 15


EMPTIES_ITS_LOGS = """
import os, torch
torch.distributed.init_process_group("gloo")
rank = torch.distributed.get_rank()
if rank == 0:
    open("shared.txt", "w").close()
own = open(f"own-{rank}.txt", "w", buffering=1)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for step in range(1, 13):
    model(torch.ones(1)).backward()
    optimizer.step()
    optimizer.zero_grad()
    print(step, file=own)
    with open("shared.txt", "a") as file:
        print(step, file=file)
    if step == 8 and rank == 1 and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
        os._exit(1)
"""


def test_emptied_logs_have_each_row_once(tmp_path):
    (tmp_path / "train.py").write_text(EMPTIES_ITS_LOGS)
    job = ScriptJob(tmp_path, ["python", "train.py"], resume_loops=True, snapshot_every_steps=5).run(failures=1)
    assert job.restores == ["memory 5"] and not (job.not_restored or job.recovery.unchecked)
    shared, *own = (
        list(map(int, (tmp_path / f"{name}.txt").read_text().split())) for name in ("shared", "own-0", "own-1")
    )
    assert own == [list(range(1, 13))] * 2 and sorted(shared) == sorted(own[0] * 2)
