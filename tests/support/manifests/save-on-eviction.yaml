# Do: when the log says 'starts at step 0', evict or delete pod evicted-1 (not evicted-0).
# Must happen: the log says 'saved step N' and the next incarnation starts at N: the job allows 120 s, the save takes 20 s.
apiVersion: v1
kind: ConfigMap
metadata: {name: evicted}
data:
  train.py: |
    import os, pathlib, signal, time, torch, torch.distributed as dist
    stop_requested = []
    signal.signal(signal.SIGTERM, lambda *_: stop_requested.append(1))
    dist.init_process_group("gloo")
    saved = pathlib.Path(os.environ["DISTTRAIN_JOB_DIR"], "step")
    step = int(saved.read_text()) if saved.exists() else 0
    print("RESULT starts at step", step, flush=True)
    while True:
        time.sleep(0.2)
        step += 1
        stop = torch.tensor(len(stop_requested))
        dist.all_reduce(stop)          # all ranks agree to stop
        if stop:
            break
    if dist.get_rank() == 0:
        print("RESULT saving step", step, flush=True)
        time.sleep(int(os.environ["SAVE_SECONDS"]))     # a large model
        saved.write_text(str(step))
        print("RESULT saved step", step, flush=True)
---
apiVersion: disttrain.dev/v1alpha1
kind: DistTrainJob
metadata: {name: evicted}
spec:
  image: local.invalid/disttrain/trainer:dev
  command: [python, /job/train.py]
  workers: 2
  env: [{name: SAVE_SECONDS, value: "20"}]
  checkpoint: {volume: {size: 1Gi}}
  template: {spec: {terminationGracePeriodSeconds: 120}}
  volumeMounts: [{name: code, mountPath: /job}]
  volumes: [{name: code, configMap: {name: evicted}}]
