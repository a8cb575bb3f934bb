apiVersion: ensembles.dev/v1alpha1
kind: ModelProfile
metadata: {name: fold-0}
spec:
  model: {sha256: 739d940897143c537aa4a47681d0f77e70f3bc99c6abee7e82efe1d78712003b}
  deviceType: cpu-1
  precision: FP32
  rowBytes: 16384
  points:
  - {batchSize: 1, seconds: 0.002, memoryMib: 64.0}
---
apiVersion: ensembles.dev/v1alpha1
kind: ModelProfile
metadata: {name: fold-1}
spec:
  model: {sha256: c0175ca3e9ec54efd2100e6859519266a23439a1d7fde81781af035e020cd971}
  deviceType: cpu-1
  precision: FP32
  rowBytes: 16384
  points:
  - {batchSize: 1, seconds: 0.002, memoryMib: 64.0}
---
apiVersion: ensembles.dev/v1alpha1
kind: ModelProfile
metadata: {name: transforms}
spec:
  model: {sha256: 69943d484b4b5cd640ad91ad96043e281cdea0d07b56ef759f591541f9d72edb}
  deviceType: cpu-1
  precision: FP32
  rowBytes: 16384
  points:
  - {batchSize: 1, seconds: 0.004, memoryMib: 128.0}
  transform: {item: a typical item, rowsPerItem: 48.0, itemBytes: 4096}
