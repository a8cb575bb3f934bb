# Written by ensemblectl.save. It runs your own code, which a cluster must allow.
apiVersion: ensembles.dev/v1alpha1
kind: InferenceEnsemble
metadata: {name: batched}
spec:
  members:
  - name: trees
    model: {uri: 'file://./members/trees.txt', format: LightGBM, sha256: a400f57863f0952ad9afb0d73069021ce71a5211ecaf9aa7586b31995bf457fc}
  - name: linear
    model:
      uri: file://./members/linear.pkl
      format: SKLearn
      sha256: "0f5c9e37b3407957bdf02a26de7a10bb832e84114e32af49b254ea92af9df00f"
      allowPickle: true
      trainedWith: ["numpy==2.4.6", "scikit-learn==1.9.1"]
  combination: {rule: Transform, predictions: Values}
  transforms:
  - type: Functions
    allowCode: true
    files:
      functions:
        uri: file://./functions.zip
        sha256: "4fe6d1b0cd800ee8b67b91b6a644f7039b195fcd8e7587c074a8bdb8fd8d9de6"
        trainedWith: ["cloudpickle==3.1.3", "numpy==2.4.6", "pandas==2.3.3", "python==3.11"]
      results: {uri: 'file://./results.npz', sha256: c3a67109df34caf7e1bdc81ae791564e1ecb6628b85ece6e30ca617a9eab2e1a}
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
      - name: price
        datatype: FP64
        shape: []
      - name: band
        datatype: BYTES
        shape: []
        maxBytes: 16777216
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
