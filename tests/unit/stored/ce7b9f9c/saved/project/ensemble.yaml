# Written by ensemblectl.save. It runs your own code, which a cluster must allow.
apiVersion: ensembles.dev/v1alpha1
kind: InferenceEnsemble
metadata:
  name: project
spec:
  members:
    - name: forest
      model:
        uri: file://./members/forest.pkl
        format: SKLearn
        sha256: d3094393df514c652bfdfcfc41fccee679b7c54bc9cfd6b458169a7a037ff63d
        allowPickle: true
        trainedWith: ["numpy==2.4.6", "scikit-learn==1.9.1"]
  combination: {rule: Transform, predictions: Values}
  transforms:
    - type: Functions
      allowCode: true
      files:
        functions:
          uri: file://./functions.zip
          sha256: a7ec3a85c28dc9fa570582cca59d5ec9072d998f770bf9e42d081cb78cf7a9d8
          trainedWith: ["cloudpickle==3.1.3", "joblib==1.6.0", "numpy==2.4.6", "python==3.11", "scikit-learn==1.9.1"]
        project:
          uri: file://./project/stored.zip
          sha256: aa7fd861d149c8c65df83dc6853bb285281bb3ac679e5d6e847ea91ca25fa645
      options:
        inputs:
          - name: numbers
            datatype: FP64
            shape: [1]
            examples: [
              # area
                "120",
                "42",
                "150"]
            publicExamples: true
            columns: [area]
            columnTypes: [Float]
          - name: json
            datatype: BYTES
            shape: [2]
            maxBytes: 4194304
            examples: [
              # rooms    address
                "[0.5]", "{\"city\":\"a short text\",\"zip\":\"a short text\"}"]
            publicExamples: true
            columns: [rooms, address]
            columnTypes: [
              Text,  # rooms
              Text]  # address
            positions: [1, 3]
            encoding: JSON
          - name: texts
            datatype: BYTES
            shape: [1]
            maxBytes: 16777216
            examples: [
              # sold
                "a short text"]
            publicExamples: true
            columns: [sold]
            columnTypes: [
              Text]  # sold
            positions: [2]
        outputs:
          - {name: probability, datatype: FP64, shape: []}
          - {name: isDear, datatype: BOOL, shape: []}
          - {name: details, datatype: BYTES, shape: [], maxBytes: 16777216, encoding: JSON}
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
          "68.6",  "6.0",
          "100.0", "5.0",
          "20.5",  "1.0"]
  outputs:
    - {name: output, datatype: FP64, shape: [2]}
  verification:
    uri: file://./ensemble.samples.npz
    sha256: 39e1b65dc16a6920aa97c5779256214e87e2da2e63233c8790a1750ae3e9ce70
