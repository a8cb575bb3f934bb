# Written by ensemblectl.save. It runs your own code, which a cluster must allow.
apiVersion: ensembles.dev/v1alpha1
kind: InferenceEnsemble
metadata:
  name: rule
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
      weight: 3.0
  combination: {rule: WeightedMean, predictions: Values}
  transforms:
    - type: Functions
      allowCode: true
      files:
        functions:
          uri: file://./functions.zip
          sha256: 5f9376940a993b4f8cba2bc426b660c54f415c1a3970b48b9c662503d1c29b97
          trainedWith: ["cloudpickle==3.1.3", "numpy==2.4.6", "python==3.11"]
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
        sentRecords: true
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
    - {name: prediction, datatype: FP64, shape: []}
  verification:
    uri: file://./ensemble.samples.npz
    sha256: da9256cfcb606cd0c85f732004e35f73db8749e40004cc9a3348de819c24a2a0
