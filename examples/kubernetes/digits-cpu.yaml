# Three ONNX members of the digits example on CPU cores. `make demo` trains them into examples/digits/build, and
# pvc.yaml has the PersistentVolumeClaim to copy them to.
apiVersion: ensembles.dev/v1alpha1
kind: InferenceEnsemble
metadata:
  name: digits
spec:
  inputs:
    - {name: image, datatype: FP32, shape: [64]}
  outputs:
    - {name: probabilities, datatype: FP32, shape: [10]}
  members:
    - name: forest
      model: {uri: pvc://digits/forest.onnx, format: ONNX}
    - name: mlp
      model: {uri: pvc://digits/mlp.onnx, format: ONNX}
    - name: qda
      model: {uri: pvc://digits/qda.onnx, format: ONNX}
  combination:
    rule: SoftVote
  objective: {p99Ms: 250}
  autoscaling: {minReplicas: 1, maxDevices: 2}
  devices:
    kinds: [CPU]
    cpuCoresPerDevice: 1
