apiVersion: ensembles.dev/v1alpha1
kind: ModelProfile
metadata: {name: a}
spec:
  model: {sha256: 8ae4675b5bc9e9ec056fadabf4f396fc075811fb6a2d2a43d331ea041d26a1b9}
  deviceType: cpu-1
  precision: FP32
  rowBytes: 8
  points:
  - {batchSize: 4, seconds: 0.005, memoryMib: 64.0}
---
apiVersion: ensembles.dev/v1alpha1
kind: ModelProfile
metadata: {name: b}
spec:
  model: {sha256: fb33ebc3ea57544acbffff5f10b9e15725f4a1af744385d814a5b12c38b75670}
  deviceType: cpu-1
  precision: FP32
  rowBytes: 8
  points:
  - {batchSize: 4, seconds: 0.005, memoryMib: 64.0}
