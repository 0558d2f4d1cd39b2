"""Runs the histories of some seeds with whichever disttrain is on the path, and prints their outcomes as JSON."""

from __future__ import annotations

import json
import sys
from dataclasses import asdict

from benchmarks.diagnosis.causes import draw_scenario
from benchmarks.diagnosis.cluster import History

if __name__ == "__main__":
    seeds = range(int(sys.argv[1]), int(sys.argv[2]))
    print(json.dumps([asdict(History(draw_scenario(seed)).run()) for seed in seeds]))
