"""Tests what the text of a command shows: its launchers, how often it runs and why it is refused."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from disttrain_contract.env import RunConfig
from disttrain_contract.launch_line import count_line_processes, find_spec_problem, read_launch_line
from disttrain_contract.launchers import LaunchSize, count_processes, parse_launcher

PYTORCH_JOB = (
    "torchrun --nnodes=$WORLD_SIZE --node_rank=${RANK:-0} --nproc_per_node=$((GPUS * 1)) \\\n"
    "  --master_addr $MASTER_ADDR --master_port=$MASTER_PORT train.py --nnodes 7 2>&1 | tee log"
)


def shell(text: str) -> list[str]:
    return ["bash", "-c", text]


@pytest.mark.parametrize(
    "command",
    [
        ["torchrun", "train.py"],
        ["/opt/conda/bin/python3.11", "-u", "-m", "torch.distributed.run", "train.py"],
        ["python", "-m", "torch.distributed.launch", "train.py"],
        ["accelerate", "launch", "train.py"],
        ["deepspeed", "-H", "hosts", "--launcher", "pdsh", "--num_nodes=2", "--num_gpus", "2", "train.py"],
        ["env", "A=1", "torchrun", "train.py"],
        ["conda", "run", "-n", "ml", "torchrun", "train.py"],
        ["/bin/sh", "-euxc", "cd /job; A='b c' exec torchrun train.py"],
        ["bash", "-o", "pipefail", "-c", "(timeout 1h torchrun train.py) > log"],
        ["bash", "-c", 'exec "$@"', "--", "torchrun", "train.py"],
        shell(PYTORCH_JOB),
        shell("# it's a comment\nif true; then $PYTHON -m torch.distributed.run train.py; fi"),
        shell('LAUNCHER="accelerate launch --num_machines 1"\n$LAUNCHER train.py'),
        shell("read -r -d '' CODE << EOM\nprint(1)  # x\nit's\nEOM\necho \"a # b\" > a.py\ntorchrun a.py --name 'x'"),
        shell("bash -c 'uv run torchrun train.py'"),
    ],
)
def test_launcher_runs_once_per_pod(command: list[str]) -> None:
    line = read_launch_line(command)
    assert len(line.launchers) == 1 and line.runs_per_pod(RunConfig())
    assert find_spec_problem({"command": command, "workers": 2, "processesPerWorker": 2}) is None


@pytest.mark.parametrize(
    "command",
    [
        ["python", "train.py", "torchrun"],
        ["python", "-m"],
        ["sleep", "5"],
        [],
        shell("echo torchrun; which torchrun  # torchrun train.py"),
        shell("uv pip install accelerate deepspeed && train --deepspeed config.json"),
        shell('STRATEGY=deepspeed; PACKAGES="deepspeed peft"; uv run --with deepspeed --frozen train'),
        shell("python train.py --rank $RANK"),
        shell("python prepare.py && python train.py"),
        shell("python monitor.py & train"),
        shell("python train.py || echo failed"),
        shell("for i in 1 2; do python train.py; done"),
        shell("source venv/bin/activate && python train.py"),
        shell("export PYTHONPATH=. && python train.py"),
        shell("my-trainer && python evaluate.py"),
        ["bash", "-lc", "python train.py"],
        ["env", "-i", "python", "train.py"],
    ],
)
def test_other_commands_run_once_per_rank(command: list[str]) -> None:
    assert not read_launch_line(command).runs_per_pod(RunConfig())
    assert find_spec_problem({"command": command, "workers": 2}) is None


@pytest.mark.parametrize(
    ("command", "script"),
    [
        (shell("pip install x && cd /job && python3 -u src/train.py --lr 1 2>&1 | tee log"), "train.py"),
        (shell('set -e\nexport PYTHONPATH="/job:$PYTHONPATH"\npython -m pip install x\nexec python -m a.b'), "a.b"),
        (["env", "A=1", "python", "train.py"], "train.py"),
    ],
)
def test_simple_line_has_one_script(command: list[str], script: str) -> None:
    line = read_launch_line(command)
    assert line.find_script(RunConfig()) == script
    assert line.find_script(RunConfig(launch="PerRank")) is line.find_script(RunConfig(instrumentation="None")) is None


def test_scripts_are_followed() -> None:
    files = {
        ("run.sh", ("/job",)): "#!/bin/bash\n. ./inner.sh",
        ("./inner.sh", ("/job",)): "torchrun a.py; bash run.sh",
    }
    line = read_launch_line(shell("cd /job && bash run.sh"), lambda name, folders: files.get((name, tuple(folders))))
    assert line.launchers[0].program == ("a.py",)


@pytest.mark.parametrize(
    ("text", "spec", "expected"),
    [
        ("cd /job && torchrun --standalone --nnodes=1 train.py -x", {}, "Write `torchrun train.py -x`"),
        ("torchrun --nnodes 4 --max-restarts 3 -m a", {}, "4 nodes, but spec.workers is 2. Write `torchrun --max-re"),
        ("torchrun --nnodes=3:4 a.py", {}, "3 to 4 nodes"),
        ("torchrun --nproc=8 a.py", {"processesPerWorker": 2}, "or set spec.processesPerWorker to 8"),
        ("accelerate launch --num_machines 1 --multi_gpu a.py", {}, "Write `accelerate launch --multi_gpu a.py`"),
        ("accelerate launch --num-processes=3 a.py", {}, "cannot be spread evenly over 2 workers"),
        ("deepspeed --num_nodes 4 a.py --deepspeed ds.json", {}, "Write `deepspeed a.py --deepspeed ds.json`"),
        ("deepspeed --include localhost:0,1 a.py", {}, "told to use one node"),
        ("deepspeed -e worker-1:0 a.py", {}, "with --exclude, deepspeed reaches other nodes through SSH"),
        ("deepspeed a.py", {"instrumentation": "None"}, "start the script with torchrun"),
        ("mpirun -np 4 python a.py", {}, "Write `torchrun a.py`"),
        ("horovodrun -np 4 python a.py", {}, "Write `torchrun a.py`"),
        ("srun python a.py", {}, "Write `torchrun a.py`"),
        ("torchrun a.py", {"launch": "PerRank"}, "Remove spec.launch"),
        ("torchrun --rdzv-endpoint=old-master-0:1 a.py", {"instrumentation": "None"}, "wait for old-master-0:1"),
        ("accelerate launch a.py", {"instrumentation": "None"}, "--num_machines=$PET_NNODES"),
    ],
)
def test_refusal_has_corrected_line(text: str, spec: dict[str, Any], expected: str) -> None:
    assert expected in str(find_spec_problem({"command": ["sh", "-c"], "args": [text], "workers": 2, **spec}))


@pytest.mark.parametrize(
    ("text", "spec"),
    [
        ("torchrun --nnodes=1:4 --rdzv_backend c10d --rdzv_endpoint old-master-0:29400 --node_rank 0 a.py", {}),
        ("torchrun --nproc_per_node=gpu a.py", {"processesPerWorker": 2}),
        ("torchrun --standalone a.py", {"workers": 1}),
        ("torchrun --standalone a.py", {"independentWorkers": True}),
        ("torchrun --nnodes=4 a.py", {"elastic": {"minWorkers": 1, "maxWorkers": 4}}),
        ("if [ $N = 1 ]; then torchrun --standalone a.py; else torchrun --nnodes $N a.py; fi", {}),
        ("deepspeed --no_ssh a.py", {"launch": "PerPod"}),
        ("conda activate deepspeed && python a.py", {}),
        ("conda run -n deepspeed python a.py", {}),
        ("uv run --with deepspeed python a.py", {}),
    ],
)
def test_line_that_can_fit_is_accepted(text: str, spec: dict[str, Any]) -> None:
    assert find_spec_problem({"command": shell(text), "workers": 2, **spec}) is None


def test_line_sets_automatic_process_count() -> None:
    assert count_line_processes({"command": shell("torchrun --nproc_per_node 4 a.py")}) == 4
    assert count_line_processes({"command": shell("accelerate launch --num_processes 6 a.py"), "workers": 2}) == 3
    assert count_line_processes({"command": shell("torchrun --nproc_per_node auto a.py")}) is None


def test_configuration_file_applies_only_if_it_fits() -> None:
    size = LaunchSize(max_nodes=1, total=8, is_default=True)
    assert [count_processes(size, *job) for job in ((1, None), (2, None), (1, 2))] == [8, None, 2]


@pytest.mark.parametrize(
    ("text", "program"),
    [
        ("torchrun --tee 3 -m a.b --lr 1", ("-m", "a.b", "--lr", "1")),
        ("torchrun --standalone -- a.py --standalone", ("a.py", "--standalone")),
        ("python -m torch.distributed.launch a.py x", ("a.py", "--local-rank=$(LOCAL_RANK)", "x")),
        ("python -m torch.distributed.launch --use_env a.py", ("a.py",)),
        ("torchrun --unknown-option 1 a.py", ()),
        ("torchrun --help", ()),
    ],
)
def test_program_of_torchrun(text: str, program: tuple[str, ...]) -> None:
    call = parse_launcher(text.split())
    assert call is not None and call.program == program


@settings(max_examples=200, deadline=None)
@given(st.lists(st.sampled_from([*"\"'\\\n #$()<>&|;=-", "torchrun", "--nnodes", "env", "bash -c", "python", "0"])))
def test_any_text_can_be_read(parts: list[str]) -> None:
    find_spec_problem({"command": shell("".join(parts)), "args": parts, "workers": 2})


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("if [ -d out/checkpoint-1 ]; then RESUME=--resume; fi; torchrun a.py $RESUME", True),
        ("torchrun a.py --resume $(ls -t out | head -1)", True),
        ("for f in out/ckpt-*; do LAST=$f; done; torchrun a.py $LAST", True),
        ("git clone repo && cd $(dirname $0) && torchrun a.py --name $(date +%s)", False),
    ],
)
def test_line_that_reads_files_must_run_again(text: str, expected: bool) -> None:
    assert read_launch_line(shell(text)).reads_state is expected


@pytest.mark.parametrize(
    ("arguments", "program", "processes"),
    [
        ("--num_gpus 2 a.py --num_gpus 3", "a.py --local_rank=$(LOCAL_RANK) --num_gpus 3", 2),
        ("--no_ssh --no_local_rank --module a.b", "-m a.b", None),
        ("--include=localhost:0,1,2 --no_local_rank a.py", "a.py", 3),
        ("--include=localhost:2,3 a.py", "", None),
        ("--autotuning run a.py", "", None),
        ("--unknown a.py", "", None),
    ],
)
def test_deepspeed_options(arguments: str, program: str, processes: int | None) -> None:
    (call,) = read_launch_line(["deepspeed", *arguments.split()]).launchers
    assert (" ".join(call.program), call.size.processes) == (program, processes)


def test_torchrun_that_really_runs_needs_address_of_job() -> None:
    command = ["torchrun", "--rdzv-endpoint=old-master:29400", "--virtual-local-rank", "a.py"]
    problem = find_spec_problem({"command": command, "workers": 2})
    assert problem and problem.startswith("with --virtual_local_rank, torchrun would wait for old-master:29400")
    assert find_spec_problem({"command": command, "workers": 1}) is None


def test_torchrun_that_really_runs_needs_all_nodes_of_range() -> None:
    problem = find_spec_problem({"command": ["torchrun", "--nnodes=1:4", "--virtual-local-rank", "a.py"], "workers": 2})
    assert problem and "would wait for 4 nodes, but spec.workers is 2" in problem
