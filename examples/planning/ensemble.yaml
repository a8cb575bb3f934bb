# Five members on four simulated GPUs. The profiles are illustrative, not measured, and the models need not exist:
#   ensemblectl plan examples/planning/ensemble.yaml
# docs/images/allocation.svg shows the resulting plan.
apiVersion: ensembles.dev/v1alpha1
kind: InferenceEnsemble
metadata:
  name: photos
spec:
  inputs:
    - {name: image, datatype: UINT8, shape: [224, 224, 3]}
  outputs:
    - {name: scores, datatype: FP32, shape: [1000]}
  members:
    - name: vit-large
      model:
        uri: https://models.example.com/vit-large.onnx
        format: ONNX
        sha256: 63cf4e3d471ae9d16b2dcd48bf77398193ea185dc6cffb237de63b11c436e8ac
      batchSizes: [1, 8, 32]
    - name: swin-base
      model:
        uri: https://models.example.com/swin-base.onnx
        format: ONNX
        sha256: c2a208d0bc3af81ab3463a063ed2069a3abc01e0b4f0a1b7d2283ed621a2c761
      batchSizes: [1, 8, 32]
    - name: convnext
      model:
        uri: https://models.example.com/convnext.onnx
        format: ONNX
        sha256: 6ffe4253e16a10ed892779da6db44ffb686722bc8909a87c73c685b27d5b5cea
      batchSizes: [1, 8, 32]
    - name: resnet-152
      model:
        uri: https://models.example.com/resnet-152.onnx
        format: ONNX
        sha256: 98015123cf1b6fcc1c59b34e7876daf4f6e52ba1f02678a3e75d90ff09882f0d
      batchSizes: [1, 8, 32]
    - name: resnet-50
      model:
        uri: https://models.example.com/resnet-50.onnx
        format: ONNX
        sha256: 9b4214cdd0100b757186b84dcccca551ef3ff99b28cd849d86fd3820fc544f7e
      batchSizes: [1, 8, 32]
  devices:
    simulated:
      - {type: example-gpu, count: 4, memoryMib: 8192}
---
apiVersion: ensembles.dev/v1alpha1
kind: ModelProfile
metadata:
  name: vit-large
spec:
  model: {sha256: 63cf4e3d471ae9d16b2dcd48bf77398193ea185dc6cffb237de63b11c436e8ac}
  deviceType: example-gpu
  points:
    - {batchSize: 1, seconds: 0.012, memoryMib: 1900}
    - {batchSize: 8, seconds: 0.03, memoryMib: 2600}
    - {batchSize: 32, seconds: 0.1, memoryMib: 5000}
---
apiVersion: ensembles.dev/v1alpha1
kind: ModelProfile
metadata:
  name: swin-base
spec:
  model: {sha256: c2a208d0bc3af81ab3463a063ed2069a3abc01e0b4f0a1b7d2283ed621a2c761}
  deviceType: example-gpu
  points:
    - {batchSize: 1, seconds: 0.01, memoryMib: 900}
    - {batchSize: 8, seconds: 0.019, memoryMib: 1600}
    - {batchSize: 32, seconds: 0.056, memoryMib: 4000}
---
apiVersion: ensembles.dev/v1alpha1
kind: ModelProfile
metadata:
  name: convnext
spec:
  model: {sha256: 6ffe4253e16a10ed892779da6db44ffb686722bc8909a87c73c685b27d5b5cea}
  deviceType: example-gpu
  points:
    - {batchSize: 1, seconds: 0.007, memoryMib: 900}
    - {batchSize: 8, seconds: 0.013, memoryMib: 1500}
    - {batchSize: 32, seconds: 0.038, memoryMib: 3600}
---
apiVersion: ensembles.dev/v1alpha1
kind: ModelProfile
metadata:
  name: resnet-152
spec:
  model: {sha256: 98015123cf1b6fcc1c59b34e7876daf4f6e52ba1f02678a3e75d90ff09882f0d}
  deviceType: example-gpu
  points:
    - {batchSize: 1, seconds: 0.009, memoryMib: 700}
    - {batchSize: 8, seconds: 0.014, memoryMib: 1200}
    - {batchSize: 32, seconds: 0.036, memoryMib: 2900}
---
apiVersion: ensembles.dev/v1alpha1
kind: ModelProfile
metadata:
  name: resnet-50
spec:
  model: {sha256: 9b4214cdd0100b757186b84dcccca551ef3ff99b28cd849d86fd3820fc544f7e}
  deviceType: example-gpu
  points:
    - {batchSize: 1, seconds: 0.004, memoryMib: 500}
    - {batchSize: 8, seconds: 0.006, memoryMib: 900}
    - {batchSize: 32, seconds: 0.016, memoryMib: 2300}
