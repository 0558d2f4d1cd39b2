# Must happen: a refusal, as for the same words without a shell; or a failure or warning that the workers formed no common
#   group.
apiVersion: v1
kind: ConfigMap
metadata: {name: alone}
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
metadata: {name: alone}
spec:
  image: local.invalid/disttrain/trainer:dev
  command: [bash, -c, "cd /job && torchrun --standalone --nnodes=1 train.py"]
  workers: 2
  volumeMounts: [{name: code, mountPath: /job}]
  volumes: [{name: code, configMap: {name: alone}}]
