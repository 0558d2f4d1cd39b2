"""Runs the job of docs/inputs-and-outputs.md with kubectl alone. This machine serves the Hub and the bucket."""

from __future__ import annotations

import subprocess

import pytest
import yaml

from dev.cluster import addresses
from dev.cluster.paths import current_paths
from support.documentation import DOCS, read_marked_blocks
from support.fakes.hub import TOKEN, FakeHub
from support.harness.cluster import trainer_image
from support.harness.local_run import SCRIPTS
from support.harness.s3_server import BUCKET, SECRET, S3Server
from support.job_files import read_files

pytestmark = [pytest.mark.cluster, pytest.mark.torch]


def save_tiny_model(folder):
    from tokenizers.pre_tokenizers import ByteLevel
    from transformers import GPT2Config, GPT2LMHeadModel, GPT2Tokenizer

    vocabulary = {token: number for number, token in enumerate(["<|endoftext|>", *sorted(ByteLevel.alphabet())])}
    GPT2Tokenizer(vocab=vocabulary, merges=[]).save_pretrained(folder)
    config = GPT2Config(vocab_size=len(vocabulary), n_embd=16, n_layer=2, n_head=2, bos_token_id=0, eos_token_id=0)
    (model := GPT2LMHeadModel(config)).save_pretrained(folder)
    return model


def test_model_is_fetched_fine_tuned_through_a_lost_pod_and_published(cluster, tmp_path, tmp_path_factory):
    from transformers import AutoModelForCausalLM, AutoTokenizer

    if cluster.kubeconfig != current_paths().kubeconfig:
        pytest.skip("only the pods of the local cluster can reach a server on this machine")
    base = save_tiny_model(tmp_path / "base")
    manifest = yaml.safe_load(read_marked_blocks(DOCS / "inputs-and-outputs.md")["job.yaml"])
    spec = manifest["spec"]
    spec["inputs"][0]["secretRef"] = {"name": "hub"}
    spec["outputs"][0]["storageUri"] = uri = f"s3://{BUCKET}/models/alice"
    # The steps of so small a model must be slowed down, or it would finish before it loses a pod.
    spec["command"][1:1] = ["with_fault.py", "none", "0", "0"]
    spec |= {"image": trainer_image(), "source": {"configMap": {"name": "code"}}}
    spec["env"] = [{"name": "STEP_SECONDS", "value": "0.06"}, {"name": "HF_HUB_OFFLINE", "value": "1"}]

    with FakeHub(addresses.HOST) as hub, S3Server(tmp_path_factory.mktemp("s3"), addresses.HOST) as server:
        commit = hub.commit("distilbert/distilgpt2", read_files(tmp_path / "base"))
        hub.gated.add("distilbert/distilgpt2")
        cluster.kubectl("create", "configmap", "code", f"--from-file={SCRIPTS / 'with_fault.py'}")
        login = server.build_secret("hub") | {"stringData": hub.env | {"HF_TOKEN": TOKEN}}
        cluster.apply(login, server.build_secret("bucket"), manifest)
        train = cluster.job("alice")
        train.wait_step(10)
        train.sh(0, "test -f /inputs/base/config.json && ! touch /inputs/base/new")
        hub.commit("distilbert/distilgpt2", {"config.json": b"a later version"})
        cluster.kubectl("delete", "pod", "alice-1", "--force")
        train.wait("Succeeded")
        copy = server.build_rclone_command("copy", uri.replace("s3://", ":s3:"), str(tmp_path / "result"))
        subprocess.run(copy, env={}, check=True)

    status = train.status
    assert status["recovery"]["count"] == 1 and status["recovery"]["last"]["restoredStep"] > 0
    assert status["inputs"][0]["commit"] == commit and set(hub.downloads.values()) <= {0, 1}
    assert status["outputs"] == [{"name": "model", "storageUri": uri, "stored": True}]
    visible = cluster.kubectl("get", "dtj,pods,events", "-o", "json").stdout + cluster.read_log("alice-0")
    assert TOKEN not in visible and SECRET not in visible
    tuned = AutoModelForCausalLM.from_pretrained(tmp_path / "result")
    text = AutoTokenizer.from_pretrained(tmp_path / "result")("Alice said to the Queen", return_tensors="pt").input_ids
    assert tuned(text, labels=text).loss < base.eval()(text, labels=text).loss
