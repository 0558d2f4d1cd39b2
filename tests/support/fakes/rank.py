"""A torch-free stand-in for `disttrain_runtime.worker`.

It executes the code in WHEN_IMPORTED at import and the code in DISTTRAIN_PROGRAM when run, and exits with
DISTTRAIN_CODE.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping, Sequence

BLOCK = """
import os, time
def block():
    while os.path.exists({path!r}):
        time.sleep(0.005)
"""
"""Code for WHEN_IMPORTED that defines a function that blocks while a file exists."""

exec(os.environ.get("WHEN_IMPORTED", ""))


def main(argv: Sequence[str], environment: Mapping[str, str]) -> int:
    exec(environment.get("DISTTRAIN_PROGRAM", ""), {"argv": argv})
    return int(environment.get("DISTTRAIN_CODE", "0"))


def leave(code: int) -> None:
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)


if __name__ == "__main__":
    leave(main(sys.argv[1:], os.environ))
