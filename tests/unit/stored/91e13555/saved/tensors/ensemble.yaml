# Written by ensemblectl.save. It runs your own code, which a cluster must allow.
apiVersion: ensembles.dev/v1alpha1
kind: InferenceEnsemble
metadata:
  name: tensors
spec:
  members:
    - name: centered
      model:
        uri: file://./members/centered.zip
        format: Python
        sha256: 70d50d7257ecb3c6b237592554967bdd4c4feaea35b0fb046f9f737aef09da74
        className: Member
        allowCode: true
        trainedWith: ["cloudpickle==3.1.3", "numpy==2.4.6", "python==3.11"]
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
          sha256: 2402d525551e05893d988af63ed0bda1f53213fa0b50c0092561c929980d9b2a
          trainedWith: ["cloudpickle==3.1.3", "numpy==2.4.6", "python==3.11"]
      options:
        inputs:
          - {name: signal, datatype: FP32, shape: [-1, -1], maxLength: 16777216}
        outputs:
          - {name: prediction, datatype: FP32, shape: [-1], maxLength: 16777216}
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
    sha256: 1a5b3ae12bfcefce0f7c60f7535b5e3d81fd35a92868d38bb5bbe21d9ef72039
