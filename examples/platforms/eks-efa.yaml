# UNTESTED ON HARDWARE. An elastic job on Amazon EKS with EFA, FSx for Lustre and the node's local disks.
# A Trainer or Lightning script runs at the sizes that keep its global batch. See docs/elastic.md.
apiVersion: disttrain.dev/v1alpha1
kind: DistTrainJob
metadata:
  name: eks-efa
spec:
  workers: 4
  elastic: {minWorkers: 2, maxWorkers: 16}
  command: [torchrun, train.py]
  checkpoint:
    volume: {claimName: fsx}
  template:
    spec:
      nodeSelector: {node.kubernetes.io/instance-type: p5.48xlarge}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          labelSelector: {matchLabels: {disttrain.dev/job: eks-efa}}
      containers:
        - name: trainer
          image: registry.example.com/pytorch-efa:2.15
          imagePullPolicy: Always
          envFrom: [{secretRef: {name: hugging-face}}]
          env:
            - {name: FI_PROVIDER, value: efa}
            - {name: NCCL_SOCKET_IFNAME, value: ^lo}
          resources:
            limits: {nvidia.com/gpu: 8, vpc.amazonaws.com/efa: 32, hugepages-2Mi: 5120Mi, memory: 1800Gi}
          volumeMounts:
            - {name: shm, mountPath: /dev/shm}
            - {name: nvme, mountPath: /local}
      volumes:
        - {name: shm, hostPath: {path: /dev/shm}}
        - {name: nvme, hostPath: {path: /mnt/k8s-disks/0}}
