apiVersion: ensembles.dev/v1alpha1
kind: ModelProfile
metadata: {name: lightgbm-bag-l1-s1f1}
spec:
  model: {sha256: 8d0f3786f6590a81288d29faebba86a4391abbb29388de451565536b53975fc5}
  deviceType: cpu-1
  precision: FP32
  rowBytes: 312
  points:
  - {batchSize: 1, seconds: 0.002, memoryMib: 64.0}
  - {batchSize: 32, seconds: 0.033, memoryMib: 64.0}
  - {batchSize: 256, seconds: 0.257, memoryMib: 64.0}
---
apiVersion: ensembles.dev/v1alpha1
kind: ModelProfile
metadata: {name: lightgbm-bag-l1-s1f2}
spec:
  model: {sha256: 7e6ca65a51de2cb78d70ab49c1098e50d04d849a6ebd7add611f30c0733acbb9}
  deviceType: cpu-1
  precision: FP32
  rowBytes: 312
  points:
  - {batchSize: 1, seconds: 0.002, memoryMib: 64.0}
  - {batchSize: 32, seconds: 0.033, memoryMib: 64.0}
  - {batchSize: 256, seconds: 0.257, memoryMib: 64.0}
---
apiVersion: ensembles.dev/v1alpha1
kind: ModelProfile
metadata: {name: randomforest-bag-l1-s1f1}
spec:
  model: {sha256: 3eede4b900e5f957723234ae36c2baf38041b4c29a5019723c843974ccfa1ec5}
  deviceType: cpu-1
  precision: FP32
  rowBytes: 312
  points:
  - {batchSize: 1, seconds: 0.002, memoryMib: 64.0}
  - {batchSize: 32, seconds: 0.033, memoryMib: 64.0}
  - {batchSize: 256, seconds: 0.257, memoryMib: 64.0}
---
apiVersion: ensembles.dev/v1alpha1
kind: ModelProfile
metadata: {name: catboost-bag-l1-s1f1}
spec:
  model: {sha256: a764f294a11dd62a314ebf140ceed95280318d31982d4717054a14295937700a}
  deviceType: cpu-1
  precision: FP32
  rowBytes: 312
  points:
  - {batchSize: 1, seconds: 0.002, memoryMib: 64.0}
  - {batchSize: 32, seconds: 0.033, memoryMib: 64.0}
  - {batchSize: 256, seconds: 0.257, memoryMib: 64.0}
---
apiVersion: ensembles.dev/v1alpha1
kind: ModelProfile
metadata: {name: catboost-bag-l1-s1f2}
spec:
  model: {sha256: dc14c1e9dd8788035918562d44c4bf8720438505513e2d44af202c6090728d4d}
  deviceType: cpu-1
  precision: FP32
  rowBytes: 312
  points:
  - {batchSize: 1, seconds: 0.002, memoryMib: 64.0}
  - {batchSize: 32, seconds: 0.033, memoryMib: 64.0}
  - {batchSize: 256, seconds: 0.257, memoryMib: 64.0}
---
apiVersion: ensembles.dev/v1alpha1
kind: ModelProfile
metadata: {name: xgboost-bag-l1-s1f1}
spec:
  model: {sha256: 3b5c34041447147ee1ce3bb1e281848e523fceb7158e608ce41654556146c5ca}
  deviceType: cpu-1
  precision: FP32
  rowBytes: 312
  points:
  - {batchSize: 1, seconds: 0.002, memoryMib: 64.0}
  - {batchSize: 32, seconds: 0.033, memoryMib: 64.0}
  - {batchSize: 256, seconds: 0.257, memoryMib: 64.0}
---
apiVersion: ensembles.dev/v1alpha1
kind: ModelProfile
metadata: {name: xgboost-bag-l1-s1f2}
spec:
  model: {sha256: d085fb7e681cac8297e7cbb33b1be9c965b00e5119fc519e30b8c0f3c4aa35da}
  deviceType: cpu-1
  precision: FP32
  rowBytes: 312
  points:
  - {batchSize: 1, seconds: 0.002, memoryMib: 64.0}
  - {batchSize: 32, seconds: 0.033, memoryMib: 64.0}
  - {batchSize: 256, seconds: 0.257, memoryMib: 64.0}
---
apiVersion: ensembles.dev/v1alpha1
kind: ModelProfile
metadata: {name: linearmodel-bag-l1-s1f1}
spec:
  model: {sha256: ee195aa275c02d5296292770403cae5e31319d207768a5909ecad9a8fabf8282}
  deviceType: cpu-1
  precision: FP32
  rowBytes: 312
  points:
  - {batchSize: 1, seconds: 0.002, memoryMib: 64.0}
  - {batchSize: 32, seconds: 0.033, memoryMib: 64.0}
  - {batchSize: 256, seconds: 0.257, memoryMib: 64.0}
---
apiVersion: ensembles.dev/v1alpha1
kind: ModelProfile
metadata: {name: linearmodel-bag-l1-s1f2}
spec:
  model: {sha256: d0fe2d158499f58c7fc41e671b7238ada0e3b585739a0ed009e6dedb46cb325b}
  deviceType: cpu-1
  precision: FP32
  rowBytes: 312
  points:
  - {batchSize: 1, seconds: 0.002, memoryMib: 64.0}
  - {batchSize: 32, seconds: 0.033, memoryMib: 64.0}
  - {batchSize: 256, seconds: 0.257, memoryMib: 64.0}
---
apiVersion: ensembles.dev/v1alpha1
kind: ModelProfile
metadata: {name: neuralnettorch-bag-l1-s1f1}
spec:
  model: {sha256: beb8da7ba478b6e36a57f5619b630a6b04c9c236ae8c8db4c34c3d3f94f6ba1a}
  deviceType: cpu-1
  precision: FP32
  rowBytes: 312
  points:
  - {batchSize: 1, seconds: 0.002, memoryMib: 64.0}
  - {batchSize: 32, seconds: 0.033, memoryMib: 64.0}
  - {batchSize: 256, seconds: 0.257, memoryMib: 64.0}
---
apiVersion: ensembles.dev/v1alpha1
kind: ModelProfile
metadata: {name: neuralnettorch-bag-l1-s1f2}
spec:
  model: {sha256: 52ec92efe357e49d203e772ed81e14df6e025ce4504a3c6c27adf2ae082b3ec7}
  deviceType: cpu-1
  precision: FP32
  rowBytes: 312
  points:
  - {batchSize: 1, seconds: 0.002, memoryMib: 64.0}
  - {batchSize: 32, seconds: 0.033, memoryMib: 64.0}
  - {batchSize: 256, seconds: 0.257, memoryMib: 64.0}
---
apiVersion: ensembles.dev/v1alpha1
kind: ModelProfile
metadata: {name: linearmodel-bag-l2-s1f1}
spec:
  model: {sha256: 8bfe788e80d5121b02da3f369a4c6a219b7a13342932478f70c4bde8cac8afbb}
  deviceType: cpu-1
  precision: FP32
  rowBytes: 312
  points:
  - {batchSize: 1, seconds: 0.002, memoryMib: 64.0}
  - {batchSize: 32, seconds: 0.033, memoryMib: 64.0}
  - {batchSize: 256, seconds: 0.257, memoryMib: 64.0}
---
apiVersion: ensembles.dev/v1alpha1
kind: ModelProfile
metadata: {name: linearmodel-bag-l2-s1f2}
spec:
  model: {sha256: 522405a541b210e914934fecb1546e52be4a49363743f0adfe72ce2db46133c4}
  deviceType: cpu-1
  precision: FP32
  rowBytes: 312
  points:
  - {batchSize: 1, seconds: 0.002, memoryMib: 64.0}
  - {batchSize: 32, seconds: 0.033, memoryMib: 64.0}
  - {batchSize: 256, seconds: 0.257, memoryMib: 64.0}
---
apiVersion: ensembles.dev/v1alpha1
kind: ModelProfile
metadata: {name: transforms}
spec:
  model: {sha256: 7ec5aa602ba094f91a0e4906d24a8232a256af3778d2ca1033413d4271f2020f}
  deviceType: cpu-1
  precision: FP32
  rowBytes: 312
  points:
  - {batchSize: 1, seconds: 0.004, memoryMib: 128.0}
  transform: {item: a typical item, rowsPerItem: 1.0, itemBytes: 4096}
