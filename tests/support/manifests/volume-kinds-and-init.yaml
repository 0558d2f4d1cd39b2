# Uses volume types that disttrain knows nothing about, and an init container. hostPath needs a permission.
apiVersion: disttrain.dev/v1alpha1
kind: DistTrainJob
metadata: {name: data}
spec:
  image: trainer:1
  command: [sleep, "5"]
  volumes:
    - {name: bucket, csi: {driver: buckets.example.com}}
    - {name: filer, nfs: {server: filer.example.com, path: /data}}
    - {name: weights, image: {reference: "weights:1"}}
    - name: disk
      ephemeral: {volumeClaimTemplate: {spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}}
    - {name: local, hostPath: {path: /mnt/nvme}}
    - {name: scripts, configMap: {name: scripts, defaultMode: 493, items: [{key: run, path: run.sh}]}}
  volumeMounts:
    - {name: bucket, mountPath: /bucket}
    - {name: filer, mountPath: /filer}
    - {name: weights, mountPath: /weights}
    - {name: disk, mountPath: /disk}
    - {name: local, mountPath: /local}
    - {name: scripts, mountPath: /scripts}
  template:
    spec:
      initContainers: [{name: fetch, image: tools:1, command: ["true"]}]
