"""Gives every Python process with this folder on its PYTHONPATH the device `simgpu` in place of CUDA.

torch refuses the name `cuda` for a new device, so the source of `PACKAGES` is rewritten as it is imported, and their
real CUDA branches run. No file is changed, and line numbers stay the same. This module does not import torch.
"""

import hashlib
import marshal
import os
import re
import sys
import threading
from importlib.machinery import SourceFileLoader
from pathlib import Path

PACKAGES = {"disttrain_runtime", "accelerate", "transformers", "lightning"}
CUDA = re.compile(r"""(?<=\btorch\.)cuda\b(?!\.amp)|(?<=\.is_)cuda\b|(?<=["',])cuda(?=["':])""")
HOME = Path(os.environ["SIMGPU_HOME"])
REPLACEMENTS = {
    "disttrain_runtime.system.devices": ('"/dev"', repr(str(HOME / "dev"))),
    # The warm-up group relies on gloo accepting CUDA tensors, and gloo refuses those of the simulator.
    "disttrain_runtime.distributed.rendezvous": ('("gloo", store=', '("cpu:gloo,simgpu:nccl", store='),
}
_get_code = SourceFileLoader.get_code
_exec_module = SourceFileLoader.exec_module


def get_code(loader, name):
    """Return the code of a module, rewritten for the simulator. The bytecode is cached apart from the original's."""
    if name.partition(".")[0] not in PACKAGES:
        return _get_code(loader, name)
    original = loader.get_data(loader.path)
    if b"cuda" not in original and name not in REPLACEMENTS:
        return _get_code(loader, name)
    key = repr((loader.path, CUDA.pattern, REPLACEMENTS.get(name))).encode() + original
    cached = HOME / "bytecode" / hashlib.sha256(key).hexdigest()
    if not cached.exists():
        source = CUDA.sub("simgpu", original.decode())
        if name in REPLACEMENTS:
            source = source.replace(*REPLACEMENTS[name])
        partial = cached.with_suffix(f".{threading.get_native_id()}")
        partial.write_bytes(marshal.dumps(loader.source_to_code(source, loader.path)))
        partial.replace(cached)
    return marshal.loads(cached.read_bytes())


def exec_module(loader, module):
    """Run a module, and register the device as soon as torch has been imported."""
    _exec_module(loader, module)
    if module.__name__ == "torch":
        sys.path.append(str(Path(__file__).parent))  # multiprocessing replaces the path of a spawned process.
        __import__("simgpu")


SourceFileLoader.get_code = get_code
SourceFileLoader.exec_module = exec_module
