# Trains an image classifier on three workers.
# Run `kubectl apply -f job.yaml`, then watch it with `kubectl get dtj digits -w`.
apiVersion: disttrain.dev/v1alpha1
kind: DistTrainJob
metadata:
  name: digits
spec:
  image: local.invalid/disttrain/trainer:dev
  entrypoint: digits.task:build        # examples/digits/task.py
  args: [--epochs, "40", --lr, "0.004"]
  workers: 3
  checkpoint:
    # Every StorageClass supports ReadWriteOnce, which keeps the workers on one node. The default is ReadWriteMany.
    volume: {size: 1Gi, accessModes: [ReadWriteOnce]}
    everySteps: 50
    keep: 3
  evaluation:
    everySteps: 150
