# Fine-tunes openai/whisper-tiny on two workers.
# Run `kubectl apply -f job.yaml`, then watch it with `kubectl get dtj finetune-whisper -w`.
apiVersion: disttrain.dev/v1alpha1
kind: DistTrainJob
metadata:
  name: finetune-whisper
spec:
  image: local.invalid/disttrain/trainer:dev
  entrypoint: finetune_whisper.task:build    # examples/finetune_whisper/task.py
  args: [--steps, "80"]
  workers: 2
  resources:
    requests: {memory: 3Gi}
  strategy:
    maxGradNorm: 1.0
  checkpoint:
    volume: {size: 4Gi}                      # While half of it is free, it keeps the downloaded model for new pods.
    everySeconds: 60
    keep: 2
  evaluation:
    everySteps: 10
