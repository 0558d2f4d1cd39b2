# UNTESTED ON HARDWARE. GKE A3 Ultra or A4 with RDMA on the host network, and data from a mounted bucket.
apiVersion: disttrain.dev/v1alpha1
kind: DistTrainJob
metadata:
  name: gke-rdma
spec:
  workers: 2
  image: registry.example.com/pytorch:2.15
  command: [bash, -c, "source /usr/local/gib/scripts/set_nccl_env.sh && torchrun train.py --data /data"]
  template:
    metadata:
      annotations: {gke-gcsfuse/volumes: "true"}
    spec:
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      nodeSelector: {cloud.google.com/gke-accelerator: nvidia-b200}
      tolerations: [{key: cloud.google.com/gke-queued, operator: Exists, effect: NoSchedule}]
      containers:
        - name: trainer
          securityContext: {privileged: true}
          env: [{name: LD_LIBRARY_PATH, value: /usr/local/nvidia/lib64}]
          resources: {limits: {nvidia.com/gpu: 8}}
          volumeMounts:
            - {name: plugin, mountPath: /usr/local/gib}
            - {name: data, mountPath: /data, readOnly: true}
            - {name: shm, mountPath: /dev/shm}
      volumes:
        - {name: plugin, hostPath: {path: /home/kubernetes/bin/gib}}
        - {name: shm, emptyDir: {medium: Memory, sizeLimit: 200Gi}}
        - name: data
          csi:
            driver: gcsfuse.csi.storage.gke.io
            volumeAttributes: {bucketName: my-data, mountOptions: implicit-dirs}
