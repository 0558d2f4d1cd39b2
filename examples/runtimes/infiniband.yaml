# UNTESTED ON HARDWARE. An API server accepts the pods of this runtime, but they have never run with a GPU or an HCA.
#
# Nodes with 8 GPUs and InfiniBand, with NVIDIA's RDMA shared device plugin. Its configuration names the resource.
# The image must contain rdma-core.
#
# RDMA locks memory. IPC_LOCK lifts the limit only for root, so this runtime needs a namespace at the `privileged` Pod
# Security level, and this chart value:
#
#   podPermissions: {NAMESPACE: {root: true, capabilities: [IPC_LOCK]}}
#
# If containerd runs with LimitMEMLOCK=infinity, remove both security contexts. The pods then need no permission.
apiVersion: disttrain.dev/v1alpha1
kind: ClusterTrainRuntime
metadata:
  name: infiniband
spec:
  allowedOverrides: [image, env, volumes, sharedMemory, priorityClassName]
  template:
    spec:
      securityContext: {runAsUser: 0}
      tolerations:
        - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
      containers:
        - name: trainer
          image: registry.example.com/pytorch-rdma:2.15
          securityContext:
            capabilities: {add: [IPC_LOCK]}
          env:
            - {name: NCCL_IB_HCA, value: mlx5}
            - {name: NCCL_SOCKET_IFNAME, value: eth0}
          resources:
            requests: {cpu: 96}
            limits:
              memory: 900Gi
              nvidia.com/gpu: 8
              rdma/rdma_shared_device_a: 1
