# Written by ensemblectl.save. It runs your own code, which a cluster must allow.
apiVersion: ensembles.dev/v1alpha1
kind: InferenceEnsemble
metadata:
  name: list-of-one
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
          sha256: df95da5da268749123c7d4ccf6a76aa4dc09326b83f8d457ba69c902a91bf54f
          trainedWith: ["cloudpickle==3.1.3", "numpy==2.4.6", "python==3.11", "scikit-learn==1.9.1"]
        originals:
          uri: file://./originals.zip
          sha256: dfb2a6c5f31f8b9b542ae1abd595111095d515fb07c5a67f4c4a58f0a0792383
          trainedWith: ["cloudpickle==3.1.3", "numpy==2.4.6", "python==3.11", "scikit-learn==1.9.1"]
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
          - {name: prediction, datatype: FP64, shape: [1]}
        predict: true
        sentRecords: true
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
    sha256: cf16157d6f70060f609410356d4fd82878fa37da57383f906ecd92ef04309629
