"""Runs a script unchanged, and lets the N-th torch.save of one rank to a file raise "No space left on device".

python with_write_error.py RANK N script.py [its arguments]
"""

import errno
import io
import os
import runpy
import sys

import torch

rank, at = sys.argv[1], int(sys.argv[2])
real_save, saves = torch.save, 0


def save(value, f, *arguments, **keywords):
    global saves
    is_on_disk = not isinstance(f, io.BytesIO)
    saves += is_on_disk
    if is_on_disk and saves == at:
        print(f"fault: save {saves} finds the disk full", flush=True)
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    return real_save(value, f, *arguments, **keywords)


if os.environ["RANK"] == rank and os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") == "0":
    torch.save = save
sys.argv = sys.argv[3:]
runpy.run_path(sys.argv[0], run_name="__main__")
