# Trains a character-level language model on four workers: two pipeline stages with two replicas each.
# Run `kubectl apply -f job.yaml`, then watch it with `kubectl get dtj language -w`.
apiVersion: disttrain.dev/v1alpha1
kind: DistTrainJob
metadata:
  name: language
spec:
  image: local.invalid/disttrain/trainer:dev
  entrypoint: language.task:build      # examples/language/task.py
  args: [--steps, "600"]
  workers: 4
  strategy:
    parallelism:
      pipeline: {stages: 2}            # Defaults to the 1f1b schedule with 8 microbatches.
    maxGradNorm: 1.0
  checkpoint:
    volume: {size: 1Gi}
    everySteps: 50
    keep: 3
  evaluation:
    everySteps: 100
