"""Fetches `spec.inputs` before any rank starts, and uploads `spec.outputs` when all of them have finished.

The agent runs these modules:

- `inputs`: fixes the version of each input, and links /inputs/NAME to its copy.
- `outputs`: the work of the upload pod, which the operator creates after the training.
- `process`: runs one transfer in a child process, which alone has the credentials of its Secret.

The child process runs these:

- `child`: its entry point.
- `sources`: lists and reads a repository of the Hub or a prefix in a bucket.
- `download`: copies the listed files in parallel, and continues after an interruption.
- `upload`: stores a folder or an exported model, and reads it back.

`files` has what both sides share. The copies of the inputs are in one folder for all jobs on a claim:

    .disttrain-inputs/DIGEST/            a complete copy, which never changes
    .disttrain-inputs/DIGEST.partial/    its files during the download, and the list of their finished parts
    .disttrain-inputs/DIGEST.lock        held by the agent that downloads it
"""
