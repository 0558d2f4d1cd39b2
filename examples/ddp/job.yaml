# A plain DDP script on three workers. Run `kubectl apply -f job.yaml`, then `kubectl get dtj ddp -w`.
apiVersion: disttrain.dev/v1alpha1
kind: DistTrainJob
metadata:
  name: ddp
spec:
  image: local.invalid/disttrain/trainer:dev
  command: [python, /workspace/examples/ddp/train.py]
  args: [--epochs, "200"]
  workers: 3
  recovery:
    resumeLoops: true
  checkpoint:
    volume: {size: 1Gi}
    everySteps: 200
