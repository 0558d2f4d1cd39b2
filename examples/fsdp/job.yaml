# An unchanged Hugging Face Trainer script with FSDP2 on two workers. Run `kubectl apply -f job.yaml`, then
# `kubectl get dtj fsdp -w`.
apiVersion: disttrain.dev/v1alpha1
kind: DistTrainJob
metadata:
  name: fsdp
spec:
  image: local.invalid/disttrain/trainer:dev
  command: [python, /workspace/examples/fsdp/train.py, --output-dir, $(DISTTRAIN_JOB_DIR)/out]
  workers: 2
  resources:
    requests: {memory: 4Gi}
  checkpoint:
    volume: {size: 12Gi}    # While half of it is free, it keeps the downloaded model for new pods.
