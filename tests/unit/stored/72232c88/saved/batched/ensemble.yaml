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
        sha256: 2ae89c45079592adce69abafa72cc2c3005d87fedafe1aee91bd1074c413a2e2
      returns: [output]
      columns: [trees.numbers, trees.categories]
    - name: linear
      model:
        uri: file://./members/linear.pkl
        format: SKLearn
        sha256: 76a456cdc1c25f93e9ec8a6e72dc13ccb4a9b64942f98bbea995d6b6cf6de29f
        allowPickle: true
        trainedWith: ["numpy==2.4.6", "scikit-learn==1.9.1"]
      returns: [output]
      columns: [linear.input]
  combination: {rule: Transform, predictions: Values}
  transforms:
    - type: Functions
      allowCode: true
      files:
        functions:
          uri: file://./functions.zip
          sha256: e3e6b06186cc56988e14ece0a5d9a716f4368f97da609385d13892d424e468de
          trainedWith: [
            "cloudpickle==3.1.3", "lightgbm==4.7.0", "numpy==2.4.6", "pandas==2.3.3", "python==3.11",
            "scikit-learn==1.9.1",]
        originals:
          uri: file://./originals.zip
          sha256: 6cfd9cf250ab14f2b136e2815194c25abe378aece0a03e478eb00d398779fd7d
          trainedWith: ["cloudpickle==3.1.3", "lightgbm==4.7.0", "numpy==2.4.6", "python==3.11", "scikit-learn==1.9.1"]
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
        outputs:
          - {name: price, datatype: FP64, shape: []}
          - {name: isLarge, datatype: BOOL, shape: []}
        predict: true
        namedResults: true
  inputs:
    - name: trees.numbers
      datatype: FP64
      shape: [2]
      examples: [
        # area     rooms
          "134.7", "5.0",
          "20.5",  "1.0",
          "188.3", "3.0"]
      columns: [area, rooms]
      columnTypes: [Float, Float]
    - name: trees.categories
      datatype: BYTES
      shape: [1]
      maxBytes: 256
      examples: [
        # wall
          "dry stone",
          brick,
          wood]
      columns: [wall]
      columnTypes: [
        Text]  # wall
    - name: linear.input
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
    sha256: 5f2b6ffd314bfebc226f189b00cff6304530f0a1226e1fc93412c3b2463367d7
