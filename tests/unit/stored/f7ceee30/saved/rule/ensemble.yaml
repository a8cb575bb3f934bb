# Written by ensemblectl.save. It runs your own code, which a cluster must allow.
apiVersion: ensembles.dev/v1alpha1
kind: InferenceEnsemble
metadata: {name: rule}
spec:
  members:
  - name: weak
    model:
      uri: file://./members/weak.pkl
      format: SKLearn
      sha256: "85796154c2c0dc3d7bd0731d94b0fdeaac804e5cdcda5e322172b72cfb320bb8"
      allowPickle: true
      trainedWith: ["numpy==2.4.6", "scikit-learn==1.9.1"]
  - name: strong
    model:
      uri: file://./members/strong.pkl
      format: SKLearn
      sha256: "61d20919f8f848eeda8ae0782ca890f7a6b161ebf2d91e0ab357be5d7181b349"
      allowPickle: true
      trainedWith: ["numpy==2.4.6", "scikit-learn==1.9.1"]
    weight: 3.0
  combination: {rule: WeightedMean, predictions: Values}
  transforms:
  - type: Functions
    allowCode: true
    files:
      functions:
        uri: file://./functions.zip
        sha256: "6e76e50f1439e109ee1833e873d81fe4f6fd1de9487492408c4b731685a3f257"
        trainedWith: ["cloudpickle==3.1.3", "numpy==2.4.6", "pandas==2.3.3", "python==3.11"]
      results:
        uri: file://./results.npz
        sha256: "3efb71491e5aed6be3014acf75563d5df02eaed3592d9d5485441488f9b88bce"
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
  - name: prediction
    datatype: FP64
    shape: []
