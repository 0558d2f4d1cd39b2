# UNTESTED ON HARDWARE. GKE A3 Mega with GPUDirect-TCPXO: further networks, and a daemon beside the trainer.
apiVersion: disttrain.dev/v1alpha1
kind: DistTrainJob
metadata:
  name: gke-tcpxo
spec:
  workers: 2
  image: registry.example.com/pytorch:2.15
  command: [bash, -c, "source /usr/local/nvidia/lib64/nccl-env-profile.sh && torchrun train.py"]
  template:
    metadata:
      annotations:
        # Both lists continue up to nvidia7 and eth8.
        devices.gke.io/container.tcpxo-daemon: |
          - path: /dev/nvidiactl
          - path: /dev/nvidia-uvm
          - path: /dev/dmabuf_import_helper
          - path: /dev/nvidia0
        networking.gke.io/default-interface: eth0
        networking.gke.io/interfaces: >-
          [{"interfaceName": "eth0", "network": "default"}, {"interfaceName": "eth1", "network": "gpu-net-1"}]
    spec:
      nodeSelector: {cloud.google.com/gke-accelerator: nvidia-h100-mega-80gb}
      initContainers:
        - name: tcpxo-daemon
          image: registry.example.com/tcpxo-daemon:1
          restartPolicy: Always
          securityContext:
            runAsUser: 0
            capabilities: {add: [NET_ADMIN, NET_BIND_SERVICE]}
          env: [{name: LD_LIBRARY_PATH, value: /usr/local/nvidia/lib64}]
          volumeMounts:
            - {name: driver, mountPath: /usr/local/nvidia}
            - {name: sysfs, mountPath: /hostsysfs}
            - {name: sysctls, mountPath: /hostprocsysfs}
      containers:
        - name: trainer
          env:
            - {name: LD_LIBRARY_PATH, value: /usr/local/nvidia/lib64}
            - {name: NCCL_FASTRAK_LLCM_DEVICE_DIRECTORY, value: /dev/aperture_devices}
          resources: {limits: {nvidia.com/gpu: 8}}
          volumeMounts: [{name: apertures, mountPath: /dev/aperture_devices}]
      volumes:
        - {name: driver, hostPath: {path: /home/kubernetes/bin/nvidia}}
        - {name: sysfs, hostPath: {path: /sys}}
        - {name: sysctls, hostPath: {path: /proc/sys}}
        - {name: apertures, hostPath: {path: /dev/aperture_devices}}
