# Written by ensemblectl.save. It runs your own code, which a cluster must allow.
apiVersion: ensembles.dev/v1alpha1
kind: InferenceEnsemble
metadata:
  name: whole
spec:
  members:
    - name: predict
      model:
        uri: file://./members/predict.zip
        format: Python
        sha256: e2bfa29324b411660c9be5d52a8a9a024ca055eb3c7ded91386b428cf7dd1a6e
        className: Member
        allowCode: true
        trainedWith: ["cloudpickle==3.1.3", "numpy==2.4.6", "pandas==2.3.3", "python==3.11", "scikit-learn==1.9.1"]
      inputs:
        serialized.bytes: serialized.bytes
        serialized.floats: serialized.floats
        serialized.doubles: serialized.doubles
      batchSizes: [1]
      deviceKinds: [CPU]
  combination: {rule: Transform, predictions: Values}
  transforms:
    - type: Functions
      allowCode: true
      files:
        functions:
          uri: file://./functions.zip
          sha256: 2b49f7c6621867ef57d64b64b50415560c86506e8fdcc041a77be6c68d335edc
          trainedWith: ["cloudpickle==3.1.3", "numpy==2.4.6", "python==3.11"]
        originals:
          uri: file://./originals.zip
          sha256: 85ca487571ec118c2855f5293c0034a8cc64d6d17b0c88c8a3fda4a94cfcc5a9
          trainedWith: ["cloudpickle==3.1.3", "numpy==2.4.6", "pandas==2.3.3", "python==3.11", "scikit-learn==1.9.1"]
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
          - {name: estimates, datatype: FP64, shape: [-1], maxLength: 16777216}
          - {name: details, datatype: BYTES, shape: [], maxBytes: 16777216, encoding: JSON}
        predict: true
        namedResults: true
        sentRecords: true
  inputs:
    - {name: serialized.bytes, datatype: UINT8, shape: [-1, 8], maxLength: 32768}
    - {name: serialized.floats, datatype: FP32, shape: [-1, 8], maxLength: 8192}
    - {name: serialized.doubles, datatype: FP64, shape: [-1, 8], maxLength: 4096}
  outputs:
    - {name: serialized.bytes, datatype: UINT8, shape: [-1, 8], maxLength: 32768}
    - {name: serialized.floats, datatype: FP32, shape: [-1, 8], maxLength: 8192}
    - {name: serialized.doubles, datatype: FP64, shape: [-1, 8], maxLength: 4096}
  verification:
    uri: file://./ensemble.samples.npz
    sha256: ed682a70b127079b574ac2eec7e81c6858b542a5882bde8d509efad29bff0c75
