# Trains train.py on two workers. In this directory, run one of these commands:
#   disttrain run -f job.yaml --image IMAGE    # on the cluster, with any image that has PyTorch
#   disttrain run -f job.yaml --local          # on this machine
apiVersion: disttrain.dev/v1alpha1
kind: DistTrainJob
metadata:
  name: example
spec:
  image: registry.example.com/pytorch
  command: [python, train.py]
  workers: 2
  recovery:
    resumeLoops: true
  checkpoint:
    volume: {size: 1Gi}
