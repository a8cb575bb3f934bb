# Written by ensemblectl.save. It runs your own code, which a cluster must allow.
apiVersion: ensembles.dev/v1alpha1
kind: InferenceEnsemble
metadata:
  name: predict-frame
spec:
  members:
    - name: linear
      model:
        uri: file://./members/linear.pkl
        format: SKLearn
        sha256: 76a456cdc1c25f93e9ec8a6e72dc13ccb4a9b64942f98bbea995d6b6cf6de29f
        allowPickle: true
        trainedWith: ["numpy==2.4.6", "scikit-learn==1.9.1"]
  combination: {rule: Transform, predictions: Values}
  transforms:
    - type: Functions
      allowCode: true
      files:
        functions:
          uri: file://./functions.zip
          sha256: 72b2c9d17bd22816079802775bf4dfddb095994244d9a50418e27f169c7d6ddd
          trainedWith: ["cloudpickle==3.1.3", "numpy==2.4.6", "pandas==2.3.3", "python==3.11", "scikit-learn==1.9.1"]
      options:
        inputs:
          - name: numbers
            datatype: FP64
            shape: [2]
            examples: [
              # area   rooms
                "130", "5",
                "52",  "3",
                "170", "6"]
            publicExamples: true
            columns: [area, rooms]
            columnTypes: [Float, Float]
          - name: texts
            datatype: BYTES
            shape: [1]
            maxBytes: 16777216
            examples: [
              # wall
                brick]
            publicExamples: true
            columns: [wall]
            columnTypes: [
              Text]  # wall
            positions: [2]
          - name: values
            datatype: BYTES
            shape: [1]
            maxBytes: 64
            columns: [sold]
            columnTypes: [
              Timestamp]  # sold
            positions: [3]
        outputs:
          - {name: price, datatype: FP64, shape: []}
          - {name: isGuess, datatype: BOOL, shape: []}
          - {name: day, datatype: BYTES, shape: [], maxBytes: 16777216}
        predict: true
        namedResults: true
        sentRecords: true
        exactResults: true
  inputs:
    - name: input
      datatype: FP64
      shape: [2]
      examples: [
        # 0        1
          "134.7", "5.0",
          "100.0", "1.0",
          "20.5",  "3.0"]
  outputs:
    - {name: output, datatype: FP64, shape: []}
  verification:
    uri: file://./ensemble.samples.npz
    sha256: 7d6fc9807a34b8315ff06fec076a0e625652975a9a4aa7bd5aa3c62acd743ff8
