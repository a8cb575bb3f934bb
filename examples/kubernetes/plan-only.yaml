# A dry run: the operator reports the plan in the status, and creates no serving pods.
#   kubectl get ie what-if -o jsonpath='{.status.rate}{"\n"}{.status.matrix}{"\n"}'
apiVersion: ensembles.dev/v1alpha1
kind: InferenceEnsemble
metadata:
  name: what-if
spec:
  mode: PlanOnly
  inputs:
    - {name: x, datatype: FP32, shape: [3, 224, 224]}
  outputs:
    - {name: y, datatype: FP32, shape: [1000]}
  members:
    - name: a
      model: {uri: https://models.example.com/a.onnx, format: ONNX}
    - name: b
      model: {uri: https://models.example.com/b.onnx, format: ONNX}
  devices:
    kinds: [GPU]
    max: 4
