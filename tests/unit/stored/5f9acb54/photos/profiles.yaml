apiVersion: ensembles.dev/v1alpha1
kind: ModelProfile
metadata: {name: a}
spec:
  model: {sha256: 5cbaf1128d06dfeb89490f1781a31ef6738e033501352e5d12d7fe83fbe0c68e}
  deviceType: cpu-1
  precision: FP32
  rowBytes: 768
  points:
  - {batchSize: 4, seconds: 0.005, memoryMib: 64.0}
---
apiVersion: ensembles.dev/v1alpha1
kind: ModelProfile
metadata: {name: b}
spec:
  model: {sha256: ae9f1e8b0990da25da9ceff3f860a40a0f6b2cabe3ff8ec7dd8bdcdbe746f0e7}
  deviceType: cpu-1
  precision: FP32
  rowBytes: 768
  points:
  - {batchSize: 4, seconds: 0.005, memoryMib: 64.0}
---
apiVersion: ensembles.dev/v1alpha1
kind: ModelProfile
metadata: {name: transforms}
spec:
  model: {sha256: 089a1ce172ded14f2bc5c9f48625063b3d1219f8f52e6d33258c0dfcb13258ff}
  deviceType: cpu-1
  precision: FP32
  rowBytes: 768
  points:
  - {batchSize: 1, seconds: 0.004, memoryMib: 128.0}
  transform: {item: a typical item, rowsPerItem: 2.0, itemBytes: 4096}
