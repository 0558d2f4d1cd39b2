# Trains a spectrogram classifier on synthetic speech with two workers.
# Run `kubectl apply -f job.yaml`, then watch it with `kubectl get dtj speech -w`.
apiVersion: disttrain.dev/v1alpha1
kind: DistTrainJob
metadata:
  name: speech
spec:
  image: local.invalid/disttrain/trainer:dev
  entrypoint: speech.task:build        # examples/speech/task.py
  args: [--epochs, "20"]
  workers: 2
  checkpoint:
    volume: {size: 1Gi}
    everySteps: 50
    keep: 3
  evaluation:
    everySteps: 60
