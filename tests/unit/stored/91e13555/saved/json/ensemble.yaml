# Written by ensemblectl.save. It runs your own code, which a cluster must allow.
apiVersion: ensembles.dev/v1alpha1
kind: InferenceEnsemble
metadata:
  name: json
spec:
  members:
    - name: risk
      model:
        uri: file://./members/risk.zip
        format: Python
        sha256: c48ad3bbc32d7fb6abd12bc18999796246670b5c4dad6d067351ea99c3ed0fdc
        className: Member
        allowCode: true
        trainedWith: ["cloudpickle==3.1.3", "numpy==2.4.6", "python==3.11"]
      inputs: {input: input}
      deviceKinds: [CPU]
  combination: {rule: Transform, predictions: Values}
  transforms:
    - type: Functions
      allowCode: true
      files:
        functions:
          uri: file://./functions.zip
          sha256: 23abe0a4ceea56b41482daceeffedf007ecd93715c7783ebcc40b98a57822357
          trainedWith: ["cloudpickle==3.1.3", "numpy==2.4.6", "python==3.11"]
      options:
        inputs:
          - name: json
            datatype: BYTES
            shape: [2]
            maxBytes: 4194304
            examples: [
              # customer                       lines
                "{\"tier\":\"a short text\"}", "[{\"amount\":1,\"due\":\"2024-01-15\"}]"]
            publicExamples: true
            columns: [customer, lines]
            columnTypes: [
              Text,  # customer
              Text]  # lines
            encoding: JSON
        outputs:
          - {name: flagged, datatype: BYTES, shape: [], maxBytes: 16777216, encoding: JSON}
          - {name: summary, datatype: BYTES, shape: [], maxBytes: 16777216, encoding: JSON}
          - {name: risk, datatype: FP64, shape: []}
  inputs:
    - name: input
      datatype: FP64
      shape: [2]
      examples: [
        # 0       1
          "0.25", "1.0",
          "1.25", "2.0",
          "2.25", "3.0"]
  outputs:
    - {name: output, datatype: FP64, shape: []}
  verification:
    uri: file://./ensemble.samples.npz
    sha256: 1ab33ccbf40073a5cbeb85b8e059961d5a725ee2d45b431b58fd0b5a68791375
