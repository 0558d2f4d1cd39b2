# Fetches DistilGPT2, fine-tunes it on two workers, and stores the result in a bucket. Set the bucket, create the Secret
# as README.md shows, and run `kubectl apply -f job.yaml`.
apiVersion: disttrain.dev/v1alpha1
kind: DistTrainJob
metadata:
  name: alice
spec:
  image: local.invalid/disttrain/trainer:dev
  command: [python, /workspace/examples/trainer/train.py]
  args: [--model, /inputs/base, --output-dir, $(DISTTRAIN_JOB_DIR)/out]
  workers: 2
  resources:
    requests: {memory: 3Gi}
  inputs:
    - name: base
      storageUri: hf://distilbert/distilgpt2
      include: ["*.json", model.safetensors]    # The repository has the weights in several formats.
      exclude: [coreml/]
  outputs:
    - name: model
      path: out/final
      storageUri: s3://my-bucket/models/alice
      secretRef: {name: bucket}
  checkpoint:
    volume: {size: 7Gi}
