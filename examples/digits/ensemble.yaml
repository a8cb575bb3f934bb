# Five classifiers of handwritten digits, with different architectures and formats.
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
    - name: mlp
      model:
        uri: file://./mlp.pt2
        format: TorchExport
    - name: cnn
      model:
        uri: file://./cnn.onnx
        format: ONNX
    - name: attention
      model:
        uri: file://./attention.pt
        format: TorchScript
    - name: wide-mlp
      model:
        uri: file://./wide-mlp.onnx
        format: ONNX
    - name: gru
      model:
        uri: file://./gru.onnx
        format: ONNX
  combination:
    rule: SoftVote
    predictions: Probabilities
