# Written by ensemblectl.save. It runs your own code, which a cluster must allow.
apiVersion: ensembles.dev/v1alpha1
kind: InferenceEnsemble
metadata:
  name: planned
spec:
  members:
    - name: trees
      model:
        uri: file://./members/trees.txt
        format: LightGBM
        sha256: 2ae89c45079592adce69abafa72cc2c3005d87fedafe1aee91bd1074c413a2e2
      returns: [output]
      columns: [trees.numbers, trees.categories]
    - name: network
      model:
        uri: file://./members/network.onnx
        format: ONNX
        sha256: 34c13e9a0511ca941bc6861fe9ff78aa37dd2869f0ecb7831bdbec2b8b84122b
      returns: [output-2]
      columns: [network.input]
  combination: {rule: Transform, predictions: Values}
  transforms:
    - type: Functions
      allowCode: true
      files:
        functions:
          uri: file://./functions.zip
          sha256: de2fa9eed4da66e21f7906cfdb39dff63b88d8cef0fb93138735cb952a148218
          trainedWith: [
            "cloudpickle==3.1.3", "lightgbm==4.7.0", "numpy==2.4.6", "pandas==2.3.3", "python==3.11",
            "torch==2.15.0",]
        originals:
          uri: file://./originals.zip
          sha256: 5301983e18ee369ca4aecc0ab60afea5ea107e0ed4a0a4a4c501329b1a1d73e7
          trainedWith: ["cloudpickle==3.1.3", "lightgbm==4.7.0", "numpy==2.4.6", "python==3.11", "torch==2.15.0"]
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
          - {name: band, datatype: BYTES, shape: [], maxBytes: 16777216}
          - {name: shares, datatype: FP64, shape: [3], kind: MultiClass}
          - {name: trees, datatype: FP64, shape: [1]}
        predict: true
        namedResults: true
        sentRecords: true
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
    - {name: network.input, datatype: FP32, shape: [2]}
  outputs:
    - {name: output, datatype: FP64, shape: []}
    - {name: output-2, datatype: FP32, shape: [3]}
  verification:
    uri: file://./ensemble.samples.npz
    sha256: 9fd4615a83506352851ea3fe83718eb9ee5dbd3bf08523eeee42b495cced50a0
