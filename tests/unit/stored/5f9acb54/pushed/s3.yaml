apiVersion: ensembles.dev/v1alpha1
kind: InferenceEnsemble
metadata:
  name: pets
spec:
  members:
  - name: a
    batchSizes: [4]
    model:
      uri: s3://models/pets/5cbaf1128d06dfeb89490f1781a31ef6738e033501352e5d12d7fe83fbe0c68e/a.onnx
      format: ONNX
      sha256: "5cbaf1128d06dfeb89490f1781a31ef6738e033501352e5d12d7fe83fbe0c68e"
      secretName: reader
  - name: b
    batchSizes: [4]
    model:
      uri: s3://models/pets/ae9f1e8b0990da25da9ceff3f860a40a0f6b2cabe3ff8ec7dd8bdcdbe746f0e7/b.onnx
      format: ONNX
      sha256: ae9f1e8b0990da25da9ceff3f860a40a0f6b2cabe3ff8ec7dd8bdcdbe746f0e7
      secretName: reader
  inputs:
  - name: image
    datatype: FP32
    shape: [3, 8, 8]
  outputs:
  - name: "y"
    datatype: FP32
    shape: [3]
    kind: MultiClass
    classes: [cat, dog, owl]
  transforms:
  - type: Photo
    options:
      resize:
      - size: [10]
        interpolation: Bicubic
      pixels: imagenet
  - type: Python
    allowCode: true
    files:
      code:
        uri: s3://models/pets/af84bd7d7f3d01a72d8344a23d08e91c3bb0e07b8a383a22bd203424b51989d4/gain.py
        sha256: af84bd7d7f3d01a72d8344a23d08e91c3bb0e07b8a383a22bd203424b51989d4
        secretName: reader
    options:
      className: Gain
      parameters:
        gain: 0.5
  - type: Flips
  serving:
    transformWorkers: 1
  devices:
    kinds: [CPU]
    max: 1
  verification:
    uri: s3://models/pets/22d9bb95355081c400ee9f3264bdf48110ea034ff65aa079b48394960f5899a6/ensemble.samples.npz
    sha256: "22d9bb95355081c400ee9f3264bdf48110ea034ff65aa079b48394960f5899a6"
    secretName: reader
