# The first job claims its GPUs through Dynamic Resource Allocation. The second needs permissions for RDMA.
apiVersion: disttrain.dev/v1alpha1
kind: DistTrainJob
metadata: {name: device-claim}
spec:
  image: trainer:1
  command: [sleep, "5"]
  resources: {claims: [{name: gpus}]}
  template:
    spec:
      resourceClaims: [{name: gpus, resourceClaimTemplateName: gpus}]
---
apiVersion: disttrain.dev/v1alpha1
kind: DistTrainJob
metadata: {name: rdma}
spec:
  image: trainer:1
  command: [sh, -c, ulimit -l]
  volumes: [{name: ib, hostPath: {path: /dev/infiniband}}]
  volumeMounts: [{name: ib, mountPath: /dev/infiniband}]
  template:
    spec:
      hostNetwork: true
      containers:
        - name: trainer
          securityContext: {runAsUser: 0, capabilities: {add: [IPC_LOCK]}}
