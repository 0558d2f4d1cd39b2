# UNTESTED ON HARDWARE. An API server accepts the pods of this runtime, but they have never run with a GPU or an EFA.
#
# Whole p5.48xlarge nodes on Amazon EKS, with the device plugins of NVIDIA and of EFA. The plugin mounts the devices,
# so the pods meet the `restricted` Pod Security Standard. The image must contain libfabric and aws-ofi-nccl.
apiVersion: disttrain.dev/v1alpha1
kind: ClusterTrainRuntime
metadata:
  name: efa
spec:
  allowedOverrides: [image, env, volumes, sharedMemory, priorityClassName]
  template:
    spec:
      nodeSelector:
        node.kubernetes.io/instance-type: p5.48xlarge
      tolerations:
        - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
      containers:
        - name: trainer
          image: registry.example.com/pytorch-efa:2.15
          env:
            - {name: FI_PROVIDER, value: efa}
            - {name: FI_EFA_FORK_SAFE, value: "1"}  # Data loaders fork.
            - {name: NCCL_SOCKET_IFNAME, value: eth0}
          resources:
            requests: {cpu: 180}
            limits:
              memory: 1800Gi
              nvidia.com/gpu: 8
              vpc.amazonaws.com/efa: 32
              hugepages-2Mi: 5120Mi
