"""Runs a script whose model stores a number on first use that is valid only in its process, as a handle is.

    python with_handle.py script.py [its arguments]

Restoring that number breaks the script, whereas the framework's own resume does not restore it.
"""

import os
import runpy
import sys

from torch import nn

forward = nn.Linear.forward


def prepare_and_forward(self, *arguments):
    if not hasattr(self, "process"):
        self.process = os.getpid()
    assert self.process == os.getpid(), "the set-up belongs to another process"
    return forward(self, *arguments)


nn.Linear.forward = prepare_and_forward
sys.argv = sys.argv[1:]
runpy.run_path(sys.argv[0], run_name="__main__")
