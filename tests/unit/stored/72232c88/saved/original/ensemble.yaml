# Written by ensemblectl.save. It runs your own code, which a cluster must allow.
apiVersion: ensembles.dev/v1alpha1
kind: InferenceEnsemble
metadata:
  name: original
spec:
  members:
    - name: classifier
      model:
        uri: file://./members/classifier.pkl
        format: SKLearn
        sha256: 0e21e9e0672319633f62b807c062ec86f92e3c31cbb82c0e77c1d144057f98e5
        allowPickle: true
        trainedWith: ["numpy==2.4.6", "scikit-learn==1.9.1"]
  combination: {rule: Transform, predictions: Values}
  transforms:
    - type: Functions
      allowCode: true
      files:
        functions:
          uri: file://./functions.zip
          sha256: 38178c4e992dc626eea74124c9b0eac4699824df818e566b0e2e318b08f5dcca
          trainedWith: ["cloudpickle==3.1.3", "numpy==2.4.6", "python==3.11", "scikit-learn==1.9.1"]
        originals:
          uri: file://./originals.zip
          sha256: b884602de6959d833b1ee5cf4ab0be5a39f7bfbece057b8bc85a5c06d7d93aea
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
          - name: texts
            datatype: BYTES
            shape: [1]
            maxBytes: 16777216
            examples: [
              # mode
                probability]
            publicExamples: true
            columns: [mode]
            columnTypes: [
              Text]  # mode
            positions: [2]
        outputs:
          - {name: score, datatype: FP64, shape: []}
        predict: true
        namedResults: true
        sentRecords: true
  inputs:
    - name: input
      datatype: FP64
      shape: [2]
      examples: [
        # 0        1
          "1.347", "0.05",
          "0.205", "0.01",
          "1.883", "0.03"]
  outputs:
    - {name: output, datatype: FP64, shape: [2]}
  verification:
    uri: file://./ensemble.samples.npz
    sha256: 7324632be03425cf1aa5ce8827770e58963c8cea904f180a3452636f5572746e
