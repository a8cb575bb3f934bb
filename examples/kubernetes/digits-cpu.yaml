# Three ONNX members of the digits example on CPU cores. `make demo` trains them into examples/digits/build, and
# docs/tutorials/kubernetes.md copies them to the PersistentVolumeClaim of pvc.yaml.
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
    - name: cnn
      model: {uri: pvc://digits/cnn.onnx, format: ONNX}
    - name: wide-mlp
      model: {uri: pvc://digits/wide-mlp.onnx, format: ONNX}
    - name: gru
      model: {uri: pvc://digits/gru.onnx, format: ONNX}
  combination:
    rule: SoftVote
  objective: {p99Ms: 250}
  autoscaling: {minReplicas: 1, maxDevices: 2}
  devices:
    kinds: [CPU]
    cpuCoresPerDevice: 1
