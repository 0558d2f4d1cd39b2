"""Imports for a fork server of `ScriptJob`. It preloads a framework with the code of the agent's fork server."""

import gc
import importlib
import os
import sys

# multiprocessing has replaced the server's search path, which may have an overlay, with the test's.
sys.path += os.environ["PYTHONPATH"].split(os.pathsep)
gc.disable()
importlib.import_module("disttrain_runtime.agent.forkserver.script").preload(["torch", "torch._dynamo"])
importlib.import_module("support.harness.script_job")
gc.freeze()
gc.enable()
