# UNTESTED ON HARDWARE. A Kubeflow Trainer fine-tuning job, whose initializers become init containers.
apiVersion: disttrain.dev/v1alpha1
kind: DistTrainJob
metadata:
  name: kubeflow-initializers
spec:
  workers: 2
  image: registry.example.com/pytorch:2.15
  command: [torchrun, finetune.py, --model, /inputs/model, --data, /inputs/dataset]
  resources: {limits: {nvidia.com/gpu: 2}}
  checkpoint:
    volume: {size: 100Gi}
  template:
    spec:
      initContainers:
        - name: dataset
          image: registry.example.com/dataset-initializer:2
          env: [{name: STORAGE_URI, value: "hf://my-team/my-dataset"}]
          volumeMounts: [{name: inputs, mountPath: /workspace}]
        - name: model
          image: registry.example.com/model-initializer:2
          env: [{name: STORAGE_URI, value: "hf://my-team/my-model"}]
          envFrom: [{secretRef: {name: hugging-face}}]
          volumeMounts: [{name: inputs, mountPath: /workspace}]
      containers:
        - name: trainer
          volumeMounts: [{name: inputs, mountPath: /inputs}]
      volumes:
        - name: inputs
          ephemeral:
            volumeClaimTemplate:
              spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 50Gi}}}
