apiVersion: ensembles.dev/v1alpha1
kind: InferenceEnsemble
metadata:
  name: maps
spec:
  devices:
    kinds:
    - CPU
    max: 1
  inputs:
  - datatype: FP32
    name: x
    shape:
    - 1
    - 3
  members:
  - batchSizes:
    - 1
    engines:
      disable:
      - '*'
    model:
      format: ONNX
      sha256: 65a90ad6c73ccf194b719af770b4a98c0357883256e2bb1a373be6a1a0f841a6
      uri: file://./a.onnx
    name: a
  - batchSizes:
    - 1
    engines:
      disable:
      - '*'
    model:
      format: ONNX
      sha256: 30d8c6c7aa56f24bb85c89bb4fe13090260c65bfb8154408d819ab1a2c98989f
      uri: file://./b.onnx
    name: b
  outputs:
  - datatype: FP32
    kind: Regression
    name: y
    shape:
    - 2900
    - 2901
  serving:
    maxBodyMib: 256
    queueRows: 2
  verification:
    uri: file://./ensemble.samples.npz
    sha256: 25eca5fc7fbcf1100425f7b185763016c3facb9f03366324be3bf21c8da5e20f
---
apiVersion: ensembles.dev/v1alpha1
kind: ModelProfile
metadata:
  name: a
spec:
  deviceType: cpu-1
  model:
    sha256: 88ad4073d499cfab1dcb3831acdce4a5d100efd96e3bc5d58beb955e13b29c6a
  points:
  - batchSize: 1
    memoryMib: 100
    seconds: 0.001
---
apiVersion: ensembles.dev/v1alpha1
kind: ModelProfile
metadata:
  name: b
spec:
  deviceType: cpu-1
  model:
    sha256: 61c36ee57eb6118aea03757e8694642bd2b054ed33407b8391adf307cc8ebeae
  points:
  - batchSize: 1
    memoryMib: 100
    seconds: 0.001
