# Written by ensemblectl.save. It runs your own code, which a cluster must allow.
apiVersion: ensembles.dev/v1alpha1
kind: InferenceEnsemble
metadata:
  name: fallbacks
spec:
  members:
    - name: matrix
      model:
        uri: file://./members/matrix.zip
        format: Python
        sha256: d70e6a0d1acd047b56405106c35a6452da8d287dafd383d741e81a11b04bc3ff
        className: Member
        allowCode: true
        trainedWith: ["cloudpickle==3.1.3", "numpy==2.4.6", "pandas==2.3.3", "python==3.11", "xgboost==3.2.0"]
      inputs: {lambda.numbers: lambda.numbers, lambda.texts: lambda.texts}
      returns: [output]
      columns: [lambda.numbers, lambda.texts]
      deviceKinds: [CPU]
    - name: folds
      model:
        uri: file://./members/folds.zip
        format: Python
        sha256: 5245c6e91bfeb4c982ef02f6e5797488824d610caa2c8a9e43a791944771e802
        className: Member
        allowCode: true
        trainedWith: ["cloudpickle==3.1.3", "lightgbm==4.7.0", "numpy==2.4.6", "python==3.11"]
      inputs: {engineer.input: engineer.input}
      returns: [output0, output1]
      columns: [engineer.input]
      deviceKinds: [CPU]
  combination: {rule: Transform, predictions: Values}
  transforms:
    - type: Functions
      allowCode: true
      files:
        functions:
          uri: file://./functions.zip
          sha256: 8068a6013298ce1f11798cebbd666f88458659d62289eed08d8c9f2b7af680eb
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
          - {name: prediction, datatype: FP64, shape: [2]}
        batched: true
  inputs:
    - name: lambda.numbers
      datatype: FP64
      shape: [2]
      examples: [
        # area     rooms
          "134.7", "5.0",
          "20.5",  "1.0",
          "188.3", "3.0"]
      columns: [area, rooms]
      columnTypes: [Float, Float]
    - name: lambda.texts
      datatype: BYTES
      shape: [1]
      maxBytes: 65536
      examples: [
        # wall
          "dry stone",
          wood,
          brick]
      columns: [wall]
      columnTypes: [
        Text]  # wall
    - name: engineer.input
      datatype: FP64
      shape: [3]
      examples: [
        # 0        1      2
          "134.7", "5.0", "1.0",
          "100.0", "1.0", "0.0",
          "20.5",  "3.0", "1.0"]
  outputs:
    - {name: output, datatype: FP64, shape: []}
    - {name: output0, datatype: FP64, shape: []}
    - {name: output1, datatype: FP64, shape: []}
  verification:
    uri: file://./ensemble.samples.npz
    sha256: f45bc7e1edd920e0ae7fe9944ce59166ad687946c39962c8be469c2883d31e5f
