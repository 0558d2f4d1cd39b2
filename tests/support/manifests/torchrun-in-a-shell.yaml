# Must happen: one launcher in each pod and one group of 4; or a refusal at apply time that says what to write.
apiVersion: v1
kind: ConfigMap
metadata: {name: in-a-shell}
data:
  train.py: |
    import torch, torch.distributed as dist
    dist.init_process_group("gloo")
    members = torch.ones(1)
    dist.all_reduce(members)
    print(f"RESULT rank {dist.get_rank()} of {int(members)}", flush=True)
    dist.destroy_process_group()
---
apiVersion: disttrain.dev/v1alpha1
kind: DistTrainJob
metadata: {name: in-a-shell}
spec:
  image: local.invalid/disttrain/trainer:dev
  command: [bash, -c, "cd /job && torchrun train.py"]
  workers: 2
  processesPerWorker: 2        # what "auto" gives on a pod with two GPUs
  volumeMounts: [{name: code, mountPath: /job}]
  volumes: [{name: code, configMap: {name: in-a-shell}}]
