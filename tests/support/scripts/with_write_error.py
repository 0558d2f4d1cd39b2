"""Runs a script unchanged, and lets the N-th torch.save of one rank raise "No space left on device", once.

python with_write_error.py RANK N script.py [its arguments]
"""

import errno
import os
import runpy
import sys

import torch

rank, at = sys.argv[1], int(sys.argv[2])
real_save, saves = torch.save, 0


def save(*arguments, **keywords):
    global saves
    saves += 1
    if saves == at:
        print(f"fault: save {saves} finds the disk full", flush=True)
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    return real_save(*arguments, **keywords)


if os.environ["RANK"] == rank and os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") == "0":
    torch.save = save
sys.argv = sys.argv[3:]
runpy.run_path(sys.argv[0], run_name="__main__")
