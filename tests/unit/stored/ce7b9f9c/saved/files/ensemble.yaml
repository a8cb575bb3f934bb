# Written by ensemblectl.save. It runs your own code, which a cluster must allow.
apiVersion: ensembles.dev/v1alpha1
kind: InferenceEnsemble
metadata:
  name: files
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
          sha256: 4ef129829a68d62aea952375504f7b754d2ba869eecbcb325d18b2041144b8be
          trainedWith: ["cloudpickle==3.1.3", "numpy==2.4.6", "python==3.11", "scikit-learn==1.9.1"]
      options:
        inputs:
          - {name: plan, datatype: BYTES, shape: [], mediaTypes: [text/plain, application/octet-stream]}
        outputs:
          - {name: price, datatype: FP64, shape: []}
          - {name: rooms, datatype: INT64, shape: []}
        predict: true
        namedResults: true
        sentRecords: true
        exactResults: true
  inputs:
    - name: input
      datatype: FP64
      shape: [2]
      examples: [
        # 0                     1
          "114.99999999999999", "5.0",
          "207.8",              "6.0",
          "63.9",               "3.0"]
  outputs:
    - {name: output, datatype: FP64, shape: []}
  verification:
    uri: file://./ensemble.samples.npz
    sha256: 3d81b8fea731f27b84e97042789dc26adc00e0b41520c856f3b095ad6eb35310
