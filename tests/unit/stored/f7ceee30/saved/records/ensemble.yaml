# Written by ensemblectl.save. It runs your own code, which a cluster must allow.
apiVersion: ensembles.dev/v1alpha1
kind: InferenceEnsemble
metadata: {name: records}
spec:
  members:
  - name: classifier
    model:
      uri: file://./members/classifier.pkl
      format: SKLearn
      sha256: "616b2e96cc0e454cca685af06ece279abe3fb0a1ad224903a72df317a0e8cd1e"
      allowPickle: true
      trainedWith: ["numpy==2.4.6", "scikit-learn==1.9.1"]
    returns: [output]
  - name: linear
    model:
      uri: file://./members/linear.pkl
      format: SKLearn
      sha256: b80f88e219730e59c2704e98ef80b5cd68ee79013f2b623ea3f5e05951c76bc8
      allowPickle: true
      trainedWith: ["numpy==2.4.6", "scikit-learn==1.9.1"]
    returns: [output-2]
  combination: {rule: Transform, predictions: Values}
  transforms:
  - type: Functions
    allowCode: true
    files:
      functions:
        uri: file://./functions.zip
        sha256: "441487f52d231abf6308985cc95bae743d6dd698f1b26d2980e7d983c8f968d1"
        trainedWith: ["cloudpickle==3.1.3", "numpy==2.4.6", "pandas==2.3.3", "python==3.11"]
      results:
        uri: file://./results.npz
        sha256: "5da9def345aede2132baa5610a4c2a4dcad0143f4fb40c2c0ddb94ab00bfec54"
    options:
      inputs:
      - name: numbers
        datatype: FP64
        shape: [2]
        columns: [area, rooms]
        columnTypes: [Float, Float]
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
      - name: band
        datatype: BYTES
        shape: []
        maxBytes: 16777216
      - name: room_price
        datatype: FP64
        shape: []
  inputs:
  - name: input
    datatype: FP64
    shape: [3]
    examples: [
      # 0        1      2
        "134.7", "2.0", "1.0",
        "130.8", "4.0", "2.0",
        "20.5",  "5.0", "0.0"]
  outputs:
  - name: output
    datatype: FP64
    shape: [2]
  - name: output-2
    datatype: FP64
    shape: []
