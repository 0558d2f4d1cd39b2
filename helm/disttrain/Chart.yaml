apiVersion: v2
name: disttrain
description: The disttrain operator, which runs fault-tolerant PyTorch training jobs (DistTrainJob) on Kubernetes.
type: application
version: 0.8.0
appVersion: "0.8.0"
# Required for CEL rules with fieldPath in the CRD, and for TokenReviews that name the token's pod.
kubeVersion: ">=1.29.0-0"
keywords: [pytorch, distributed-training, fault-tolerance, operator]
annotations:
  artifacthub.io/license: Apache-2.0
  artifacthub.io/operator: "true"
  artifacthub.io/crds: |
    - kind: DistTrainJob
      version: v1alpha1
      name: disttrainjobs.disttrain.dev
      displayName: DistTrainJob
      description: A PyTorch training job on a group of worker pods that survives the loss of any of them.
