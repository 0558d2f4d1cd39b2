# UNTESTED ON HARDWARE. One CoreWeave GB200 rack. A ComputeDomain provides the claim template.
apiVersion: disttrain.dev/v1alpha1
kind: DistTrainJob
metadata:
  name: coreweave-nvlink
spec:
  workers: 18
  image: registry.example.com/pytorch-rdma:2.15
  command: [torchrun, train.py]
  template:
    spec:
      resourceClaims: [{name: channel, resourceClaimTemplateName: imex-channel}]
      affinity:
        podAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: nvidia.com/gpu.clique
              labelSelector: {matchLabels: {disttrain.dev/job: coreweave-nvlink}}
      containers:
        - name: trainer
          env: [{name: NCCL_MNNVL_ENABLE, value: "1"}]
          resources:
            limits: {cpu: 128, memory: 850Gi, nvidia.com/gpu: 4, rdma/ib: 1}
            claims: [{name: channel}]
