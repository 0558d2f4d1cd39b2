# An unchanged Hugging Face Trainer script on two workers. Run `kubectl apply -f job.yaml`, then
# `kubectl get dtj trainer -w`.
apiVersion: disttrain.dev/v1alpha1
kind: DistTrainJob
metadata:
  name: trainer
spec:
  image: local.invalid/disttrain/trainer:dev
  command: [python, /workspace/examples/trainer/train.py, --output-dir, $(DISTTRAIN_JOB_DIR)/out]
  workers: 2
  resources:
    requests: {memory: 3Gi}
  checkpoint:
    volume: {size: 7Gi}    # While half of it is free, it keeps the downloaded model for new pods.
    everySeconds: 60
    keep: 2
