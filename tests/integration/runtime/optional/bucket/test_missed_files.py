"""What the scripts of two pods that share only a bucket may do with their files, and what fails their job."""

import json
import os
import subprocess
import sys
import time
from dataclasses import asdict

import pytest

from disttrain_contract import env
from disttrain_contract.messages import OUTPUTS_CONFLICT
from disttrain_runtime.checkpoint.remote.listing import StoredFile
from disttrain_runtime.checkpoint.remote.store import connect
from disttrain_runtime.errors import StaleFileError
from disttrain_runtime.optional.bucket.index import Index
from disttrain_runtime.optional.bucket.job_files import PodFiles
from disttrain_runtime.optional.bucket.lost_outputs import list_unwritten
from disttrain_runtime.optional.bucket.view import list_job_files
from disttrain_runtime.run_record import RunRecord

pytestmark = pytest.mark.torch

RUN = RunRecord(job_uid="uid", entrypoint="python train.py")
RANK = """
import glob, os, sys
from pathlib import Path
from disttrain_runtime.instrumentation.files import calls
calls.install()
rank = int(os.environ["RANK"])
for number, line in enumerate(sys.stdin):
    script = Path(os.environ["DISTTRAIN_JOB_DIR"]).with_name(f"{rank}-{number}.py")
    script.write_text(line.replace(r"\\n", "\\n"))
    exec(compile(script.read_text(), script, "exec"))
    print(flush=True)
"""
WRITE_PARTS = "Path(f'part-{rank}.csv').write_text(str(rank))"
WRITE_SHARDS = "Path(f'step-5-rank-{rank}.pt').write_text(str(rank))"
WRITE_BEST = "rank or Path('best.pt').write_text('')"


@pytest.fixture(scope="module")
def ranks(tmp_path_factory):
    """Start a process for each pod, which runs the lines that it is sent."""
    folder = tmp_path_factory.mktemp("pods")
    run = env.RunConfig(command=("train",), checkpoint=env.CheckpointConfig(remote="file:///", is_remote_only=True))
    processes = {}
    for rank in range(2):
        (job_dir := folder / f"pod-{rank}").mkdir()
        variables = {env.RUN: json.dumps(asdict(run)), env.JOB_DIR: str(job_dir), f"{env.PREFIX}WORKERS": "2"}
        variables |= {"RANK": str(rank), "LOCAL_RANK": "0", "PYTHONPATH": os.pathsep.join(sys.path)}
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        processes[job_dir] = subprocess.Popen(
            [sys.executable, "-c", RANK], cwd=job_dir, env=variables, text=True, **pipes
        )
    yield processes
    for process in processes.values():
        process.communicate()


def run_job(ranks, tmp_path, *lines):
    """Run each line on both ranks in a new folder, with a barrier after it. Return the warning and the stored files."""
    store = connect(f"file://{tmp_path}/bucket")
    pods = [PodFiles(lambda: store, job_dir, "uid") for job_dir in ranks]
    for worker, pod in enumerate(pods):
        pod.begin(1, worker, 2, RUN, "IfUnchanged")
    pods[0].write_base(RUN, "IfUnchanged")
    for pod in pods:
        pod.enter()
    folder = f"os.path.join(os.environ['{env.JOB_DIR}'], '{tmp_path.name}')"
    for line in (f"os.mkdir({folder}); os.chdir({folder})", *lines):
        for process in ranks.values():
            process.stdin.write(line + "\n")
            process.stdin.flush()
            assert process.stdout.readline()
        time.sleep(0.03)  # The agent's thread notes the times of the events.
    for pod in pods:
        assert pod.upload(is_final=True, has_succeeded=True)
    warning = pods[1].compare_pods()
    return warning and warning.reason, list_job_files(store)


@pytest.mark.parametrize(
    "lines",
    [
        (WRITE_PARTS, "rank or [os.path.exists(f'part-{each}.csv') for each in range(2)]"),
        (WRITE_PARTS, "rank or Path('part-1.csv').is_file()"),
        (WRITE_PARTS, r"try: rank or open('part-1.csv')\nexcept OSError: pass"),
        (WRITE_PARTS, "rank or glob.glob('part-*.csv')"),
        (WRITE_PARTS, "rank or list(Path('..').rglob('*.csv'))"),
        (WRITE_PARTS, "[Path(name).read_text() for name in os.listdir()]"),
        (WRITE_PARTS, "rank or os.system('cat part-* > /dev/null')"),
        (WRITE_SHARDS, "rank or [path.read_text() for path in Path().glob('*.pt')]"),
        (WRITE_BEST, "os.path.exists('best.pt')"),
    ],
)
def test_missed_file_fails_the_job(ranks, tmp_path, lines):
    with pytest.raises(StaleFileError, match=r"part-\d\.csv|rank-1\.pt|best\.pt"):
        run_job(ranks, tmp_path, *lines)


@pytest.mark.parametrize(
    "lines",
    [
        ("os.path.exists('best.pt')", WRITE_BEST),
        (WRITE_BEST, "if os.path.exists('best.pt') and rank == 0: pass"),
        (WRITE_BEST, "os.listdir()"),
        ("os.path.exists('data.csv') or Path('data.csv').write_text('rows')",),
        (WRITE_SHARDS, "rank or sorted(glob.glob('step-*.pt'))[:-3]"),
        (WRITE_SHARDS, "[Path(name).read_text() for name in glob.glob(f'step-*-rank-{rank}.pt')]"),
        (WRITE_PARTS, "Path(f'part-{rank}.csv').read_text()"),
        ("Path('metrics.json').write_text(str(rank))",),
        ("with open('train.log', 'a') as log: log.write(str(rank))",),
    ],
)
def test_healthy_script_succeeds(ranks, tmp_path, lines):
    assert run_job(ranks, tmp_path, *lines)[0] != OUTPUTS_CONFLICT


@pytest.mark.parametrize(
    "line", ["with open('rows.csv', 'a') as file: file.write(str(rank))", "os.system(f'echo {rank} >> rows.csv')"]
)
def test_lost_rows_fail_the_job_and_are_kept(ranks, tmp_path, line):
    reason, files = run_job(ranks, tmp_path, line)
    assert reason == OUTPUTS_CONFLICT
    assert len({file.sha256 for name, file in files.items() if name.endswith(f"{tmp_path.name}/rows.csv")}) == 2


def test_only_a_later_save_takes_the_place_of_a_rolled_back_file():
    rolled_back = ["ckpt-10/model.pt", "ckpt-10/config.json", "rows-1.csv", "rows-2.csv", "best.pt"]
    written = ["ckpt-20/model.pt", "ckpt-20/config.json", "rows-2.csv", "rows-3.csv"]
    index = Index(files=dict.fromkeys(written, StoredFile(key="key")))
    assert list_unwritten(rolled_back, [index]) == {"rows-1.csv", "best.pt"}
