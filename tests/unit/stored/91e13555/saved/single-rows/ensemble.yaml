# Written by ensemblectl.save. It runs your own code, which a cluster must allow.
apiVersion: ensembles.dev/v1alpha1
kind: InferenceEnsemble
metadata:
  name: single-rows
spec:
  members:
    - name: folds
      model:
        uri: file://./members/folds.zip
        format: Python
        sha256: 69cf63df51ca6ec9856de0a0d35763b34cc8f01e066a1ce757a9d806491a7e77
        className: Member
        allowCode: true
        trainedWith: ["cloudpickle==3.1.3", "numpy==2.4.6", "python==3.11"]
      inputs:
        serialized.bytes: serialized.bytes
        serialized.floats: serialized.floats
        serialized.doubles: serialized.doubles
      batchSizes: [1]
      deviceKinds: [CPU]
    - name: range
      model:
        uri: file://./members/range.zip
        format: Python
        sha256: 0a34a31e27c4eb894d418e740591dfb9ed9be2b168446e8f1700d1a1576155d5
        className: Member
        allowCode: true
        trainedWith: ["cloudpickle==3.1.3", "numpy==2.4.6", "pandas==2.3.3", "python==3.11"]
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
          sha256: 93b11ea270a77ed7a1fe3465bc8ade19f39ef620a3f31f9bb345293191d08762
          trainedWith: ["cloudpickle==3.1.3", "numpy==2.4.6", "pandas==2.3.3", "python==3.11"]
      options:
        inputs:
          - name: numbers
            datatype: FP64
            shape: [2]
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
          - {name: prediction, datatype: FP64, shape: []}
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
    sha256: aeb69714e75a6532cb0a534c79e62d1042c694bedf6c2101b018bb418030bc81
