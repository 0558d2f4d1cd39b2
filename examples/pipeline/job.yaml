# A pipeline script on two workers. Run `kubectl apply -f job.yaml`, then `kubectl get dtj pipeline -w`.
apiVersion: disttrain.dev/v1alpha1
kind: DistTrainJob
metadata:
  name: pipeline
spec:
  image: local.invalid/disttrain/trainer:dev
  command: [python, /workspace/examples/pipeline/train.py]
  args: [--steps, "5000"]
  workers: 2
  recovery:
    resumeLoops: true
  checkpoint:
    volume: {size: 1Gi}
    everySteps: 200
