# Written by ensemblectl.save. It runs your own code, which a cluster must allow.
apiVersion: ensembles.dev/v1alpha1
kind: InferenceEnsemble
metadata:
  name: whole-files
spec:
  members:
    - name: predict
      model:
        uri: file://./members/predict.zip
        format: Python
        sha256: 62a8b71a8dde0f48295df976a02a00d97c8012174bc7035d949705b0c7af9d2f
        className: Member
        allowCode: true
        trainedWith: ["cloudpickle==3.1.3", "numpy==2.4.6", "python==3.11", "scikit-learn==1.9.1"]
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
          sha256: db0e1a07bccab85a38fceb77252e523b08dae1c6a239c40622218a83fa8b91d6
          trainedWith: ["cloudpickle==3.1.3", "numpy==2.4.6", "python==3.11"]
        originals:
          uri: file://./originals.zip
          sha256: b7315f5fc419c0c4d9a3037c7d7f7446fd074a09839261aa0f5b129b81300cd0
          trainedWith: ["cloudpickle==3.1.3", "numpy==2.4.6", "python==3.11", "scikit-learn==1.9.1"]
      options:
        inputs:
          - {name: plan, datatype: BYTES, shape: [], mediaTypes: [text/plain, application/octet-stream]}
        outputs:
          - {name: price, datatype: FP64, shape: []}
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
    sha256: 8fe19ea5d11a231751a5af3e913bf2a43011351740da76841c5ef933cfe679cf
