"""Lets the runtime run in an image that contains nothing of disttrain.

An init container copies the bundle from the operator's image into the pod:

    bin/        a static shell, and the scripts that find the image's Python and start the agent
    lib/        disttrain_runtime, disttrain_contract and sitecustomize.py; the only part on the ranks' PYTHONPATH
    packages/   the runtime's dependencies (see `packages`)
    remote/     obstore and CA certificates, if the job uses remote storage
    git/        Dulwich and its dependencies, if the job's source is a git repository
    hub/        huggingface_hub and its dependencies, if the job has an input on the Hub
    tools/      a `pip` command for images that have none

The files outside this package are in trainer_image/bundle, and the Dockerfile assembles them.
"""
