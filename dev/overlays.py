"""Install libraries that only some tests need, in folders that go on PYTHONPATH ahead of the virtual environment.

    PYTHONPATH=$(python -m dev.overlays libraries) python train.py

An overlay holds only the packages that `uv.lock` lacks or has in another version. `make lock` pins them in
`dev/locks/overlay-NAME.txt`. If `overlay-NAME.json` locks another Python and torch from conda-forge, the overlay is a
whole environment instead, and its `bin` goes on PATH.
"""

from __future__ import annotations

import argparse
import fcntl
import hashlib
import os
import py_compile
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from dev.cluster import prebuilt
from dev.cluster.paths import LOCKS, REPOSITORY, Paths

OVERLAYS = {
    "libraries": (
        "trl==1.21.*",
        "sentence-transformers==6.4.*",
        "datasets",
        "litdata",
        "timm",
        "torch-ema",
        "webdataset",
    ),
    "optimizers": (
        "adam-mini",
        "apollo-torch",
        "bitsandbytes",
        "came-pytorch",
        "dadaptation",
        "galore-torch",
        "grokadamw",
        "heavyball",
        "lion-pytorch",
        "lomo-optim",
        "madgrad",
        "muon-optimizer",
        "prodigy-plus-schedule-free",
        "prodigyopt",
        "pytorch-optimizer",
        "schedulefree",
        "timm",
        "torch-optimi",
        "torchao",
    ),
    "reinforcement": ("gymnasium", "torchrl==0.15.*"),
    "trackers": ("mlflow-skinny", "tensorboard", "wandb"),
    "deepspeed": ("deepspeed",),
    "deepspeed-0.19": ("deepspeed==0.19.*",),
    "transformers-4.57": ("transformers==4.57.*",),
    # transformers 5.6 cannot be imported beside the newer `kernels` of the virtual environment.
    "transformers-5.6": ("transformers[kernels]==5.6.*",),
    "transformers-5.19": ("transformers==5.19.*",),
    "lightning-2.5": ("lightning==2.5.*", "pytorch-lightning==2.5.*"),
    # Older versions of its gradio require a websockets that is too old for the agent.
    "llamafactory": ("llamafactory==0.9.*", "transformers[kernels]==5.6.*", "websockets>=15"),
    "ms-swift": ("ms-swift==4.6.*",),
    # With a CUDA build of torch and several ranks, Axolotl needs an NVIDIA driver. The runtime needs xxhash.
    "axolotl": ("axolotl==0.21.*", "xxhash"),
    "megatron": ("megatron-core==0.21.*",),
    "trainers": ("keras==3.16.*", "fastai==2.9.*", "pytorch-ignite==0.5.*"),
    "composer": ("mosaicml==0.32.*",),
}
_OVERRIDES = {
    # The version that Axolotl pins cannot be built for Python 3.13.
    "axolotl": ("zstandard>=0.23",),
    # Composer's upper bounds exclude our versions.
    "composer": ("torchvision", "numpy", "websockets>=15"),
    # The versions that it and gradio allow do not run on Python 3.15. Only the web interface needs orjson.
    "llamafactory": (
        "av>=19",
        "datasets==4.8.*",
        "dill>=0.4.1",
        "pandas>=3",
        "pillow>=12",
        "pydantic>=2.13",
        "orjson; python_version < '3.15'",
    ),
    # Keras needs h5py only for its own file format, and there is no wheel for Python 3.15.
    "trainers": ("h5py; python_version < '3.15'",),
}
"""The requirements that replace those of an overlay's packages, besides that for torch."""
_SOURCE_EDITS = {
    # Megatron Core requires CUDA. Only device names change, and its tracker forks the CPU's generator instead.
    "megatron": {
        r"device ?= ?['\"]cuda['\"]": "device='cpu'",
        r"torch\.cuda\.current_device\(\)": "torch.device(torch.cpu.current_device())",  # It may be in an f-string.
        r"\.cuda\(\)": ".cpu()",
        r"torch\.cuda\.is_current_stream_capturing\(\)": "False",
        r"torch\.cuda\.(synchronize|current_stream)\(": r"torch.cpu.\1(",
        r"torch\.cuda\.(FloatTensor|HalfTensor|BFloat16Tensor|manual_seed|get_rng_state)": r"torch.\1",
        r"torch\.cuda\.random\.get_rng_state\(device=device\)": "torch.get_rng_state()",
        r"_lazy_call\(cb\)": "torch.set_rng_state(new_state)",
        r"logging.*'CPU RNG state changed.*": "pass",
    },
    "ms-swift": {
        r"@torch\.jit\.script\n": "",  # torch 2.16 has removed this decorator.
        # Its version of transformers modifies this copy, which is immutable in Python 3.15.
        r"field\.metadata\.copy\(\)": "dict(field.metadata)",
    },
}
"""Regular expressions and their replacements, for the Python files of an overlay."""
_UV = str(Path(sys.executable).with_name("uv"))


def ensure_overlay(name: str) -> Path:
    """Return the folder of an overlay, installing it in the cache if necessary. Safe to call from several processes."""
    lock = _get_lock_path(name)
    torch_lock = lock.with_suffix(".json")
    pins = lock.read_bytes() + (torch_lock.read_bytes() if torch_lock.exists() else b"")
    if edits := _SOURCE_EDITS.get(name):
        pins += repr(edits).encode()
    version = hashlib.sha256(pins).hexdigest()[:12]
    # The fork server takes a package outside of site-packages for the user's own code, and does not preload it.
    parent = Paths.from_env(os.environ).root / "overlays" / "site-packages"
    folder = parent / f"{name}-{sys.implementation.cache_tag}-{version}"
    parent.mkdir(parents=True, exist_ok=True)
    install = [_UV, "pip", "install", "--quiet", "--no-deps", "--require-hashes", "--compile-bytecode", "-r", str(lock)]
    with (parent / f"{name}.lock").open("w") as guard:
        fcntl.flock(guard, fcntl.LOCK_EX)
        if torch_lock.exists():
            return _ensure_environment(torch_lock, parent.with_name(f"{name}-{version}"), install)
        if not folder.exists():
            partial = parent / f"{name}.partial"
            shutil.rmtree(partial, ignore_errors=True)
            subprocess.run([*install, "--python", sys.executable, "--target", str(partial)], cwd=parent, check=True)
            if edits:
                _edit_sources(partial, edits)
            partial.rename(folder)
        _replace_shebangs(folder / "bin")
    return folder


def _ensure_environment(conda_lock: Path, prefix: Path, install: list[str]) -> Path:
    marker = prefix / ".installed"  # A conda environment cannot be renamed when it is complete.
    if not marker.exists():
        shutil.rmtree(prefix, ignore_errors=True)
        prebuilt.install_lock(conda_lock, prefix)
        subprocess.run([*install, "--python", str(prefix / "bin/python")], cwd=prefix, check=True)
        marker.touch()
    return prefix


def update_overlay_lock(name: str) -> None:
    """Resolve an overlay, keeping the versions in `uv.lock` where possible, and pin the packages that differ."""
    export = [_UV, "export", "--quiet", "--frozen", "--no-emit-project", "--no-hashes", "--all-extras"]
    locked = _find_pins(subprocess.check_output(export, cwd=REPOSITORY, text=True))
    lock = _get_lock_path(name)
    previous = _find_pins(lock.read_text()) if lock.exists() else []
    with tempfile.TemporaryDirectory() as folder:
        # uv prefers the versions that the output file already has.
        output = Path(folder, "output.txt")
        output.write_text("\n".join([*locked, *previous]))
        python = f"--python={sys.executable}"
        overrides = list(_OVERRIDES.get(name, ()))
        if (conda_lock := lock.with_suffix(".json")).exists():
            option, torch, locked = "--excludes", "torch", []
            python = "--python-version=" + re.findall(r'"python (3\.\d+)', conda_lock.read_text())[0]
        else:
            option, torch = "--constraints", next(pin for pin in locked if pin.startswith("torch=="))
            overrides += [torch] if overrides else []
        Path(folder, "torch.txt").write_text(torch)
        Path(folder, "overrides.txt").write_text("\n".join(overrides))
        command = [_UV, "pip", "compile", "--quiet", "-", python, option, "torch.txt", "--overrides=overrides.txt",
                   "--generate-hashes", "--no-header", "--no-annotate", "-o", output.name]  # fmt: skip
        subprocess.run(command, input="\n".join(OVERLAYS[name]), text=True, cwd=folder, check=True)
        entries = re.split(r"^(?=\S)", output.read_text(), flags=re.MULTILINE)
    lock.write_text("".join(entry for entry in entries if entry and entry.split()[0] not in locked))


def _replace_shebangs(scripts: Path) -> None:
    """Let the scripts use the Python on PATH, because the cache outlives the checkout that has installed them."""
    for path in filter(Path.is_file, scripts.glob("*")):
        with path.open("rb") as file:
            if re.fullmatch(rb"#!\S*/python[\d.]*\n", file.readline(4096)):
                path.write_bytes(b"#!/usr/bin/env python\n" + file.read())


def _edit_sources(folder: Path, edits: dict[str, str]) -> None:
    for path in folder.rglob("*.py"):
        text = original = path.read_text()
        for pattern, replacement in edits.items():
            text = re.sub(pattern, replacement, text)
        if text != original:
            path.unlink()  # The file may be a hard link into uv's cache.
            path.write_text(text)
            py_compile.compile(str(path), doraise=True)


def _find_pins(requirements: str) -> list[str]:
    return re.findall(r"^\S+==\S+", requirements, flags=re.MULTILINE)


def _get_lock_path(name: str) -> Path:
    return LOCKS / f"overlay-{name}.txt"


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Install an overlay and print its folder.")
    parser.add_argument("name", choices=OVERLAYS)
    print(ensure_overlay(parser.parse_args().name))
