# Written by ensemblectl.save. It runs your own code, which a cluster must allow.
apiVersion: ensembles.dev/v1alpha1
kind: InferenceEnsemble
metadata:
  name: project-secrets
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
          sha256: 7a7a098dc4dede7b9881c22c7d828330aefe986a1db26fd7d0c5fdf0741b8791
          trainedWith: ["cloudpickle==3.1.3", "joblib==1.6.0", "numpy==2.4.6", "python==3.11", "scikit-learn==1.9.1"]
        project:
          uri: file://./project/stored.zip
          sha256: 4813e00b88838e15a1833fd66e099075ca1e3e9f4d97d22c3280d4639498d31f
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
        outputs:
          - {name: price, datatype: FP64, shape: []}
          - {name: currency, datatype: BYTES, shape: [], maxBytes: 16777216}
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
          "20.5",  "1.0",
          "188.3", "3.0"]
  outputs:
    - {name: output, datatype: FP64, shape: []}
  verification:
    uri: file://./ensemble.samples.npz
    sha256: 10c8589f867ecbab6ab0e867303eabd9191083419d14680b37625503bb06e99a
