# Written by ensemblectl.save. It runs your own code, which a cluster must allow.
apiVersion: ensembles.dev/v1alpha1
kind: InferenceEnsemble
metadata:
  name: combine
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
  combination: {rule: Transform, predictions: Values}
  transforms:
    - type: Functions
      allowCode: true
      files:
        functions:
          uri: file://./functions.zip
          sha256: d67a10b4919e1c34ba79e53b494be3d7e3c4009da359c145fdf98dd31f5975d4
          trainedWith: ["cloudpickle==3.1.3", "numpy==2.4.6", "python==3.11"]
      options:
        inputs:
          - name: values
            datatype: BYTES
            shape: [1]
            maxBytes: 64
            columns: [built]
            columnTypes: [
              Date]  # built
          - name: json
            datatype: BYTES
            shape: [1]
            maxBytes: 4194304
            examples: [
              # flats
                "[{\"area\":0.5,\"rooms\":1}]"]
            publicExamples: true
            columns: [flats]
            columnTypes: [
              Text]  # flats
            positions: [1]
            encoding: JSON
        outputs:
          - {name: total, datatype: FP64, shape: []}
          - {name: flats, datatype: FP64, shape: [-1], maxLength: 16777216}
          - {name: year, datatype: INT64, shape: []}
        sentRecords: true
  inputs:
    - name: input
      datatype: FP64
      shape: [2]
      examples: [
        # 0        1
          "134.7", "5.0",
          "68.6",  "6.0",
          "27.4",  "3.0"]
  outputs:
    - {name: output, datatype: FP64, shape: []}
  verification:
    uri: file://./ensemble.samples.npz
    sha256: 3074ddf5436e31a5341e0c6158dcd049d83398579d657068ce2843f59353261a
