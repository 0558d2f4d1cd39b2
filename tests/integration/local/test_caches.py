"""Tests that a replacement pod neither downloads nor compiles again, with the real libraries."""

from __future__ import annotations

import re
import shutil
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from disttrain_contract import env, paths
from support.harness.local_run import LocalRun

pytestmark = pytest.mark.torch

SCRIPT = """
import os, sys, time
import torch
from huggingface_hub import hf_hub_download

assert open(hf_hub_download("team/model", "weights.bin"), "rb").read() == open("served.pt", "rb").read()
weight = torch.hub.load_state_dict_from_url(os.environ["HF_ENDPOINT"] + "/hub.pt")["weight"].requires_grad_()
compute = lambda values: values.sin() * 2
if "torchinductor" in sys.argv:
    compute = torch.compile(compute)
if "torch_extensions" in sys.argv:
    from torch.utils.cpp_extension import load
    load("extension", ["extension.cpp"], is_python_module=False)
optimizer = torch.optim.SGD([weight], 0.1)
weight.grad = compute(weight.detach())
optimizer.step()
print("result", weight.tolist(), flush=True)
while os.environ["DISTTRAIN_INCARNATION"] == "1":
    optimizer.step()
    time.sleep(0.1)
"""


@pytest.fixture
def hub(tmp_path: Path) -> Iterator[tuple[str, list[str]]]:
    """Yield the address of a server that has the same file at every path, and the names that were downloaded."""
    import torch

    torch.save({"weight": torch.arange(32.0)}, tmp_path / "served.pt")
    data, downloads = (tmp_path / "served.pt").read_bytes(), []

    class Handler(BaseHTTPRequestHandler):
        def do_HEAD(self) -> None:
            self.send_response(200)
            for name, value in {"Content-Length": len(data), "ETag": "e" * 40, "X-Repo-Commit": "c" * 40}.items():
                self.send_header(name, str(value))
            self.end_headers()

        def do_GET(self) -> None:
            if self.path.startswith("/api/"):
                self.send_error(404)
                return
            downloads.append(Path(self.path).name)
            self.do_HEAD()
            self.wfile.write(data)

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}", downloads
        server.shutdown()


@pytest.mark.parametrize(
    "compiled",
    [(), pytest.param(("torchinductor", "torch_extensions"), marks=pytest.mark.release)],  # g++ takes a minute.
    ids=["downloads", "builds"],
)
def test_replacement_pod_gets_caches(tmp_path: Path, hub: tuple[str, list[str]], compiled: tuple[str, ...]) -> None:
    if compiled and not (shutil.which("g++") and shutil.which("ninja")):
        pytest.skip("needs g++ and ninja")
    if (usage := shutil.disk_usage(tmp_path)).free < min(0.51 * usage.total, 33 * 2**30):
        pytest.skip("the disk has no spare room for copies")
    (address, downloads), pod, calls = hub, tmp_path / "pod", tmp_path / "compiler.log"
    cache = pod / ".cache"
    (cache / "huggingface").mkdir(parents=True)
    (cache / "huggingface/token").write_text("hf_private")
    (tmp_path / "train.py").write_text(SCRIPT)
    (tmp_path / "extension.cpp").write_text("int answer() { return 42; }")
    (tmp_path / "g++").write_text(f'#!/bin/sh\necho "$@" >> {calls}\nexec g++ "$@"\n')
    (tmp_path / "g++").chmod(0o755)
    calls.touch()
    variables = {name: cache / path.relative_to(paths.CACHE_HOME) for name, path in paths.CACHE_DIRECTORIES.items()}
    variables |= {env.POD_CACHE: cache, "HF_HOME": cache / "huggingface", "CXX": tmp_path / "g++"}
    settings = {name: str(path) for name, path in variables.items()} | {"HF_ENDPOINT": address, "HF_HUB_OFFLINE": "0"}
    with LocalRun(tmp_path, ["python", "train.py", *compiled], env=settings, workers=1, snapshot_steps=1) as run:
        for name in (*compiled, "torch/hub", "huggingface/hub"):
            run.wait_for_log(f"copied .* of the {name} cache", timeout=280)
        assert not any(b"hf_private" in path.read_bytes() for path in (run.job_dir / paths.CACHES).iterdir())
        assert (" -o " in calls.read_text()) == bool(compiled)
        calls.write_text("")
        shutil.rmtree(cache)
        run.kill_worker(0)
        assert run.wait()["status"]["state"] == "Succeeded"
    first, second = re.findall(r"\] result .*", run.log)
    assert first == second and downloads == ["weights.bin", "hub.pt"]
    assert not [call for call in calls.read_text().splitlines() if " -o " in call and "-E" not in call.split()]
    assert not list((run.job_dir / paths.CACHES).glob("*.zip"))
