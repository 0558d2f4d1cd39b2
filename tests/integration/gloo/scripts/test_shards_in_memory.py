"""An unchanged Trainer script with FSDP2 and tensor parallelism restarts from a snapshot or from a checkpoint."""

import hashlib

import pytest

from disttrain.sdk.errors import BadInput
from disttrain.sdk.export import FolderSource, export_model
from disttrain_contract.env import CheckpointConfig
from support.harness.local_run import SCRIPTS
from support.harness.script_job import ScriptJob, run_plain

pytestmark = pytest.mark.torch

COMMAND = ["python", SCRIPTS / "fsdp_faults.py"]


def test_model_sharded_by_from_pretrained(tmp_path):
    from transformers import AutoModelForCausalLM

    command, options = [*COMMAND, "--tensor"], {"ranks": 4, "framework": "trainer"}
    env = {"FAULTS": " ".join(f"1:{rank}:13:all" for rank in range(4)) + " 2:1:19:rank"}
    checkpoint = CheckpointConfig(every_steps=10)
    job = ScriptJob(tmp_path, command, env=env, snapshot_every_steps=4, checkpoint=checkpoint, **options)
    assert not job.start()
    job.memory.clear()
    assert job.run(failures=1).restores == ["volume 10", "memory 16"]
    job.assert_all_restored(repeated_steps=[3, 3])
    assert job.digests == run_plain(tmp_path, command, **options).digests

    source = FolderSource(job.job_dir)
    with pytest.raises(BadInput, match="only each rank's shard"):
        export_model(source, tmp_path / "model", step=10)
    weights = AutoModelForCausalLM.from_pretrained(export_model(source, tmp_path / "model").path).state_dict()
    digest = hashlib.sha256(b"".join(value.numpy().tobytes() for value in weights.values())).hexdigest()[:16]
    assert digest == job.digests[0]
