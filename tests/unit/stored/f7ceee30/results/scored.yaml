apiVersion: ensembles.dev/v1alpha1
kind: InferenceEnsemble
metadata: {name: pair}
spec:
  inputs: [{name: x, datatype: FP32, shape: [2], columns: [age, debt]}]
  outputs: [{name: y, datatype: FP32, shape: [3], kind: MultiClass, classes: [cat, dog, owl]}]
  members:
  - {name: a, batchSizes: [4], model: {uri: "file://./a.onnx", format: ONNX}}
  - {name: b, batchSizes: [4], model: {uri: "file://./b.onnx", format: ONNX}}
  devices: {kinds: [CPU], max: 1}
