"""Imports for a fork server of `ScriptJob`. It preloads a framework with the code of the agent's fork server."""

import gc
import importlib

gc.disable()
importlib.import_module("disttrain_runtime.agent.forkserver.script").preload(["torch", "torch._dynamo"])
importlib.import_module("support.harness.script_job")
gc.freeze()
gc.enable()
