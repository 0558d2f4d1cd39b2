"""The runtime's collectives never make a rank wait for one that has made another number of steps."""

import pytest

from disttrain_contract.messages import Instrumentation
from support.harness.script_job import ScriptJob, run_plain

pytestmark = pytest.mark.torch
SCRIPT = """
import contextlib, sys, time, torch, torch.distributed as dist
from disttrain_runtime import protect

kind, client = sys.argv[1:]
dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
layer = torch.nn.Linear(4, 4)
model = torch.nn.parallel.DistributedDataParallel(layer) if kind in ("join", "broken", "slow") else layer
optimizer = torch.optim.SGD(model.parameters(), 0.1)
loader = torch.utils.data.DataLoader(torch.randn(12 - 3 * rank * (kind not in ("break", "slow", "stop")), 4) + rank)

def train(end_step):
    for epoch in range(2 if kind in ("break", "join") else 1):
        with getattr(model, "jo" + "in")() if kind == "join" else contextlib.nullcontext():
            for index, batch in enumerate(loader):
                optimizer.zero_grad()
                model(batch).square().mean().backward()
                optimizer.step()
                end_step()
                if (kind, rank, index) == ("break", 1, 4):
                    break
                if (kind, rank, index) == ("stop", 1, 4):
                    raise StopIteration
                time.sleep(0.1 * (kind == "stop"))
        if kind == "break":
            dist.barrier()
        if (kind, rank) == ("slow", 0):
            time.sleep(5)

with contextlib.suppress(StopIteration):
    if client == "protect":
        with protect(model=model, optimizer=optimizer, loader=loader) as session:
            train(session.end_step)
    else:
        train(lambda: None)
if kind == "barrier":
    dist.barrier()
print(f"final rank={rank} world=2 step=0 digest={layer.bias.detach().numpy().tobytes().hex()}")
"""


def create_job(folder, kind, client):
    (folder / "train.py").write_text(SCRIPT)
    command = ["python", folder / "train.py", kind, client]
    return ScriptJob(folder, command, resume_loops=client == "loop", snapshot_every_steps=5), command


@pytest.mark.parametrize(
    ("kind", "client"),
    [
        ("barrier", "loop"),
        ("break", "loop"),
        ("join", "loop"),
        ("break", "protect"),
        ("independent", "protect"),
        ("stop", "protect"),
    ],
)
def test_healthy_script_has_its_own_result(tmp_path, kind, client):
    job, command = create_job(tmp_path, kind, client)
    assert job.run().digests == run_plain(tmp_path, command).digests
    assert "gets no snapshots and no checkpoints" in job.log
    assert job.instrumentation.uneven_steps is None


@pytest.mark.parametrize("client", ["loop", "protect"])
def test_broken_script_names_the_rank(tmp_path, client):
    job, _ = create_job(tmp_path, "broken", client)
    assert not job.start()
    uneven = job.reports.of(Instrumentation, 0)[-1].uneven_steps
    assert uneven.step == 9 and "rank 1 has left the training loop after step 9" in uneven.message


def test_long_work_of_one_rank_keeps_the_result(tmp_path):
    job, _ = create_job(tmp_path, "slow", "loop")
    assert "gets no snapshots" not in job.run().log
    assert job.run().restores == ["volume 12"]
