# An unchanged Lightning script on three workers. Run `kubectl apply -f job.yaml`, then `kubectl get dtj lightning -w`.
apiVersion: disttrain.dev/v1alpha1
kind: DistTrainJob
metadata:
  name: lightning
spec:
  image: local.invalid/disttrain/trainer:dev
  command:                 # With an image that has Lightning, `python train.py` is enough, and new pods start sooner.
    - bash
    - -c
    - >-
      pip install --quiet 'lightning==2.6.*' &&
      python /workspace/examples/lightning/train.py --output-dir $DISTTRAIN_JOB_DIR/out
  workers: 3
  checkpoint:
    volume: {size: 1Gi}
    everySteps: 200
