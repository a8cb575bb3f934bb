# Written by ensemblectl.save. It runs your own code, which a cluster must allow.
apiVersion: ensembles.dev/v1alpha1
kind: InferenceEnsemble
metadata:
  name: unbatched
spec:
  members:
    - name: size
      model:
        uri: file://./members/size.zip
        format: Python
        sha256: 3f99ed226eedd4f8b6e2dcd8439a1e7bf123c5391ad644ed2182c15fbc382d40
        className: Member
        allowCode: true
        trainedWith: ["cloudpickle==3.1.3", "numpy==2.4.6", "python==3.11"]
      inputs:
        draw_plan.serialized.bytes: draw_plan.serialized.bytes
        draw_plan.serialized.floats: draw_plan.serialized.floats
        draw_plan.serialized.doubles: draw_plan.serialized.doubles
      returns: [serialized.bytes, serialized.floats, serialized.doubles]
      columns: [draw_plan.serialized.bytes, draw_plan.serialized.floats, draw_plan.serialized.doubles]
      batchSizes: [1]
      deviceKinds: [CPU]
    - name: words
      model:
        uri: file://./members/words.zip
        format: Python
        sha256: 075f30c42311923f5c42eda437ecb09e82d1d9adaf10a1011f19f45264448ffd
        className: Member
        allowCode: true
        trainedWith: ["cloudpickle==3.1.3", "numpy==2.4.6", "python==3.11"]
      inputs:
        lambda.serialized.bytes: lambda.serialized.bytes
        lambda.serialized.floats: lambda.serialized.floats
        lambda.serialized.doubles: lambda.serialized.doubles
      returns: [serialized.bytes, serialized.floats, serialized.doubles]
      columns: [lambda.serialized.bytes, lambda.serialized.floats, lambda.serialized.doubles]
      batchSizes: [1]
      deviceKinds: [CPU]
  combination: {rule: Transform, predictions: Values}
  transforms:
    - type: Functions
      allowCode: true
      files:
        functions:
          uri: file://./functions.zip
          sha256: 9e730524e719638e61aff186e0344e36f0e092a83288693dc66db3f2ea5688cf
          trainedWith: ["cloudpickle==3.1.3", "numpy==2.4.6", "python==3.11"]
      options:
        inputs:
          - name: numbers
            datatype: FP64
            shape: [2]
            columns: [area, rooms]
            columnTypes: [Float, Float]
            allowInfinity: true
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
          - {name: size, datatype: FP64, shape: []}
          - {name: words, datatype: BYTES, shape: [], maxBytes: 16777216, encoding: JSON}
  inputs:
    - {name: draw_plan.serialized.bytes, datatype: UINT8, shape: [-1, 8], maxLength: 32768}
    - {name: draw_plan.serialized.floats, datatype: FP32, shape: [-1, 8], maxLength: 8192}
    - {name: draw_plan.serialized.doubles, datatype: FP64, shape: [-1, 8], maxLength: 4096}
    - {name: lambda.serialized.bytes, datatype: UINT8, shape: [-1, 8], maxLength: 32768}
    - {name: lambda.serialized.floats, datatype: FP32, shape: [-1, 8], maxLength: 8192}
    - {name: lambda.serialized.doubles, datatype: FP64, shape: [-1, 8], maxLength: 4096}
  outputs:
    - {name: serialized.bytes, datatype: UINT8, shape: [-1, 8], maxLength: 131072}
    - {name: serialized.floats, datatype: FP32, shape: [-1, 8], maxLength: 8192}
    - {name: serialized.doubles, datatype: FP64, shape: [-1, 8], maxLength: 4096}
  verification:
    uri: file://./ensemble.samples.npz
    sha256: 538ea033fd48f28ec8ed0e6d774abeebdc3f165f1bd3d1fcaed62ce9a66b2980
