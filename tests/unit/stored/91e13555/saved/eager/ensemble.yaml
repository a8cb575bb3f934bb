# Written by ensemblectl.save. It runs your own code, which a cluster must allow.
apiVersion: ensembles.dev/v1alpha1
kind: InferenceEnsemble
metadata:
  name: eager
spec:
  members:
    - name: slope
      model:
        uri: file://./members/slope.zip
        format: Python
        sha256: 8d094f1dcd50d6f46724d7f8a1f10e6755508f1625d5f6a0071ae62e323d17d0
        className: SavedTorchMember
        allowCode: true
        trainedWith: ["cloudpickle==3.1.3", "numpy==2.4.6", "python==3.11", "torch==2.15.0"]
      inputs: {input: input}
    - name: predictor
      model:
        uri: file://./members/predictor.onnx
        format: ONNX
        sha256: 894f257ee81c58645a5f4df91aa8a7550e8b39f93ca85c27eb81c2073e397114
  combination: {rule: Transform, predictions: Values}
  transforms:
    - type: Functions
      allowCode: true
      files:
        functions:
          uri: file://./functions.zip
          sha256: 1358ec634f090341eed9fce7a46a8baeafc352ef833d55b7a06d53f6267c00a0
          trainedWith: ["cloudpickle==3.1.3", "numpy==2.4.6", "pandas==2.3.3", "python==3.11", "torch==2.15.0"]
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
          - {name: prediction, datatype: FP32, shape: [3], kind: MultiClass}
        batched: true
  inputs:
    - {name: input, datatype: FP32, shape: [3]}
  outputs:
    - {name: output, datatype: FP32, shape: [3]}
  verification:
    uri: file://./ensemble.samples.npz
    sha256: da0d0cf5c2764289045242b738c84fc277c9315710c2e737d19390406d78f181
