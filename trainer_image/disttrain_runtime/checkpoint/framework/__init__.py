"""Checkpoints that a training framework writes in its own format, verified and committed like the runtime's own.

The Hugging Face Trainer and Lightning integrations use `FrameworkCheckpoints`. A script may train several times, so
each call of `train()` or `fit()` has its own directory:

    checkpoints/call-0001/call.json          which call this is, and where it started (see `calls`)
    checkpoints/call-0001/step-00000040/     the framework's files, call.json and manifest.json

The script's own checkpoints are linked or copied into these directories (see `drafts`). Retention therefore never
deletes a file of the script, and the script's rotation never deletes a verified checkpoint.
"""

from disttrain_runtime.checkpoint.framework.calls import CallIdentity, flatten_settings, hash_description
from disttrain_runtime.checkpoint.framework.checkpoints import FrameworkCheckpoints

__all__ = ["CallIdentity", "FrameworkCheckpoints", "flatten_settings", "hash_description"]
