# Serves on simulated GPUs: the pod holds no GPU, and each batch takes the time in its profile. Use it to try limits, clients
# and dashboards.
apiVersion: ensembles.dev/v1alpha1
kind: InferenceEnsemble
metadata:
  name: as-if
spec:
  inputs:
    - {name: x, datatype: FP32, shape: [16]}
  outputs:
    - {name: y, datatype: FP32, shape: [4]}
  members:
    - name: heavy
      model:
        uri: https://models.example.com/heavy.pt2
        format: TorchExport
        sha256: 2c26b46b68ffc68ff99b453c1d30413413422d706483bfa0f98a5e886266e7ae
      batchSizes: [1, 16]
    - name: light
      model:
        uri: https://models.example.com/light.pt2
        format: TorchExport
        sha256: fcde2b2edba56bf408601fb721fe9b5c338d10ee429ea04fae5511b68fbf8fb9
      batchSizes: [1, 16]
  devices:
    simulated:
      - {type: NVIDIA-A100-SXM4-40GB, count: 2, memoryMib: 40960}
---
apiVersion: ensembles.dev/v1alpha1
kind: ModelProfile
metadata:
  name: heavy-a100
spec:
  model: {sha256: 2c26b46b68ffc68ff99b453c1d30413413422d706483bfa0f98a5e886266e7ae}
  deviceType: NVIDIA-A100-SXM4-40GB
  points:
    - {batchSize: 1, seconds: 0.008, memoryMib: 6000}
    - {batchSize: 16, seconds: 0.04, memoryMib: 9000}
---
apiVersion: ensembles.dev/v1alpha1
kind: ModelProfile
metadata:
  name: light-a100
spec:
  model: {sha256: fcde2b2edba56bf408601fb721fe9b5c338d10ee429ea04fae5511b68fbf8fb9}
  deviceType: NVIDIA-A100-SXM4-40GB
  points:
    - {batchSize: 1, seconds: 0.001, memoryMib: 900}
    - {batchSize: 16, seconds: 0.004, memoryMib: 1400}
