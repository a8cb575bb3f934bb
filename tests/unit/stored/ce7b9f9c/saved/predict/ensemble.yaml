# Written by ensemblectl.save. It runs your own code, which a cluster must allow.
apiVersion: ensembles.dev/v1alpha1
kind: InferenceEnsemble
metadata:
  name: predict
spec:
  members:
    - name: trees
      model:
        uri: file://./members/trees.txt
        format: LightGBM
        sha256: 9f6cb20a2098c2592c0fdf481df8b76c45235d918cd416d41e0eb66233f9f9cb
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
          sha256: 4090cda7aa21236703709c5fa653e0ea61b1fade1ef0cbd499fe0b166935ea9a
          trainedWith: ["cloudpickle==3.1.3", "lightgbm==4.7.0", "numpy==2.4.6", "python==3.11", "scikit-learn==1.9.1"]
      options:
        inputs:
          - {name: sizes, datatype: FP64, shape: [-1], maxLength: 16777216}
          - name: values
            datatype: BYTES
            shape: [1]
            maxBytes: 64
            columns: [sold]
            columnTypes: [
              Date]  # sold
          - name: numbers
            datatype: FP64
            shape: [1]
            examples: [
              # discount
                "12",
                "6.5",
                "18"]
            publicExamples: true
            columns: [discount]
            columnTypes: [Float]
          - name: json
            datatype: BYTES
            shape: [1]
            maxBytes: 4194304
            examples: [
              # owner
                "{\"name\":\"a short text\",\"tags\":[\"a short text\"]}"]
            publicExamples: true
            columns: [owner]
            columnTypes: [
              Text]  # owner
            encoding: JSON
        outputs:
          - {name: price, datatype: FP64, shape: []}
          - {name: weekday, datatype: INT64, shape: []}
          - {name: owner, datatype: BYTES, shape: [], maxBytes: 16777216, encoding: JSON}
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
          "102.9", "5.0",
          "100.1", "6.0",
          "8.3",   "1.0"]
  outputs:
    - {name: output, datatype: FP64, shape: []}
  verification:
    uri: file://./ensemble.samples.npz
    sha256: 62e23dc16aca1ad04cefcfb56651236d8a05cd427beac14667a868c445189301
