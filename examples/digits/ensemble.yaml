# Five classifiers of handwritten digits, of different kinds.
#
# train.py writes the models. `ensemblectl init` generates this manifest from them, and adds their digests.
apiVersion: ensembles.dev/v1alpha1
kind: InferenceEnsemble
metadata:
  name: digits
spec:
  inputs:
    - name: image # 8 x 8 grey values from 0 to 16, row by row
      datatype: FP32
      shape: [64]
  outputs:
    - name: probabilities
      datatype: FP32
      shape: [10]
      kind: MultiClass
  members:
    - name: linear
      model:
        uri: file://./linear.onnx
        format: ONNX
    - name: qda
      model:
        uri: file://./qda.onnx
        format: ONNX
    - name: forest
      model:
        uri: file://./forest.onnx
        format: ONNX
    - name: mlp
      model:
        uri: file://./mlp.onnx
        format: ONNX
    - name: deep-mlp
      model:
        uri: file://./deep-mlp.onnx
        format: ONNX
  combination:
    rule: SoftVote
    predictions: Probabilities
