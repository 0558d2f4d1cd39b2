"""Runs a DeepSpeed script unchanged, and pauses rank 1 once at the end of each of some updates, for a fault.

    python with_engine_pauses.py 8,18 script.py [its arguments]

It creates the file `pause-STEP` in the job's directory, and goes on when that has any contents.
"""

import os
import runpy
import sys
import time
from pathlib import Path

import deepspeed

steps = [int(step) for step in sys.argv[1].split(",")]
real_step = deepspeed.DeepSpeedEngine.step


def step_and_pause(engine, *arguments, **keywords):
    real_step(engine, *arguments, **keywords)
    marker = Path(os.environ["DISTTRAIN_JOB_DIR"], f"pause-{engine.global_steps}")
    if engine.global_rank == 1 and engine.global_steps in steps and not marker.exists():
        marker.touch()
        while not marker.read_text():
            time.sleep(0.05)


deepspeed.DeepSpeedEngine.step = step_and_pause
sys.argv = sys.argv[2:]
runpy.run_path(sys.argv[0], run_name="__main__")
