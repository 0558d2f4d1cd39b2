# Fine-tunes DistilGPT2 on two workers, each of which holds half of the weights, gradients and optimizer state.
# Run `kubectl apply -f job.yaml`, then watch it with `kubectl get dtj finetune-gpt2 -w`.
apiVersion: disttrain.dev/v1alpha1
kind: DistTrainJob
metadata:
  name: finetune-gpt2
spec:
  image: local.invalid/disttrain/trainer:dev
  entrypoint: finetune_gpt2.task:build    # examples/finetune_gpt2/task.py
  args: [--steps, "20"]
  workers: 2
  resources:
    requests: {memory: 4Gi}
  strategy:
    parallelism:
      shard: full                         # Or `pipeline: {stages: 2, microbatches: 4}`, with the same task.
    maxGradNorm: 1.0
  checkpoint:
    volume: {size: 8Gi}                   # While half of it is free, it keeps the downloaded model for new pods.
    everySeconds: 60
    keep: 2
  evaluation:
    everySteps: 5
