# Runs an unmodified torchrun script. The agent sets RANK, WORLD_SIZE, MASTER_ADDR and the other torchrun
# variables, and restarts the script after a failure.
apiVersion: disttrain.dev/v1alpha1
kind: DistTrainJob
metadata:
  name: text
spec:
  image: local.invalid/disttrain/trainer:dev
  command: [python, examples/text/train.py]    # Relative to the image's WORKDIR, or to the repository in a local run.
  args: [--steps, "400"]
  workers: 2
  checkpoint:
    volume: {size: 1Gi}                # The script finds its directory in $DISTTRAIN_JOB_DIR.
