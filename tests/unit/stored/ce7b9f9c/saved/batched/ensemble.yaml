# Written by ensemblectl.save. It runs your own code, which a cluster must allow.
apiVersion: ensembles.dev/v1alpha1
kind: InferenceEnsemble
metadata:
  name: batched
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
          sha256: c3dcf48a683fdd79fae30f65860125dcfdbd33e3e7ea61b360b8ddbc64074b2c
          trainedWith: ["cloudpickle==3.1.3", "numpy==2.4.6", "pandas==2.3.3", "python==3.11"]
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
        batched: true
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
    sha256: 7f65797dbd9a6f5cfe0d7e4adae9ebc74147ab679d3bd25b0085e009865c8ec2
