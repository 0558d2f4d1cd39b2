# UNTESTED ON HARDWARE. CoreWeave H100 nodes with InfiniBand. It needs no permission.
apiVersion: disttrain.dev/v1alpha1
kind: DistTrainJob
metadata:
  name: coreweave-infiniband
spec:
  workers: 8
  image: registry.example.com/pytorch-rdma:2.15
  command: [torchrun, train.py]
  env:
    - {name: NCCL_IB_HCA, value: ibp}
    - {name: NCCL_SOCKET_IFNAME, value: eth0}
  resources:
    requests: {cpu: 100}
    limits: {memory: 900Gi, nvidia.com/gpu: 8, rdma/ib: 1}
  template:
    spec:
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions: [{key: node.coreweave.cloud/type, operator: In, values: [gd-8xh100ib-i128]}]
