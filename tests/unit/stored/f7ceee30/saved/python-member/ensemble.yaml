# Written by ensemblectl.save. It runs your own code, which a cluster must allow.
apiVersion: ensembles.dev/v1alpha1
kind: InferenceEnsemble
metadata: {name: python-member}
spec:
  members:
  - name: appraiser
    model:
      uri: file://./members/appraiser.zip
      format: Python
      sha256: "2e97dde2b0b099f0f691989cc7fca10713c16e745dbfe0eca7cca7bf372b57ac"
      className: Member
      allowCode: true
      trainedWith: ["cloudpickle==3.1.3", "numpy==2.4.6", "pandas==2.3.3", "python==3.11"]
    inputs: {numbers: numbers}
    deviceKinds: [CPU]
  - name: linear
    model:
      uri: file://./members/linear.pkl
      format: SKLearn
      sha256: d5d52e44f3dfea535a464104c317d31791a67c096e96df4916ef2973c2504dfe
      allowPickle: true
      trainedWith: ["numpy==2.4.6", "scikit-learn==1.9.1"]
  combination: {rule: Transform, predictions: Values}
  transforms:
  - type: Functions
    allowCode: true
    files:
      functions:
        uri: file://./functions.zip
        sha256: "3d1cf092457644c087b5a801085faa4866cd3700461214bab8c73f2e4e3f1204"
        trainedWith: ["cloudpickle==3.1.3", "numpy==2.4.6", "pandas==2.3.3", "python==3.11"]
      results:
        uri: file://./results.npz
        sha256: "03e8cfff0a6929806a82ec068783c86cf942c6f6a5d3978e871784f59f2ca60d"
    options:
      inputs:
      - name: numbers
        datatype: FP64
        shape: [2]
        columns: [area, rooms]
        columnTypes: [
          Float,
          Integer]  # rooms
      - name: texts
        datatype: BYTES
        shape: [1]
        maxBytes: 16777216
        examples: [
          # wall
            stone]
        publicExamples: true
        columns: [wall]
        columnTypes: [
          Text]  # wall
        positions: [2]
      outputs:
      - name: prediction
        datatype: FP64
        shape: []
      batched: true
  inputs:
  - name: numbers
    datatype: FP64
    shape: [3]
    examples: [
      # area     room_area stone
        "134.7", "67.35",  "1.0",
        "130.8", "32.7",   "0.0",
        "20.5",  "10.25",  "1.0"]
    columns: [area, room_area, stone]
    columnTypes: [Float, Float, Float]
  outputs:
  - name: output
    datatype: FP64
    shape: []
