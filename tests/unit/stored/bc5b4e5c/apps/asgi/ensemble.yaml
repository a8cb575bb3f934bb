# Written by ensemblectl.save. It runs your own code, which a cluster must allow.
apiVersion: ensembles.dev/v1alpha1
kind: InferenceEnsemble
metadata:
  name: asgi
spec:
  members:
    - name: forest
      model:
        uri: file://./members/forest.pkl
        format: SKLearn
        sha256: ac5cfdb99b07473ff05ca3089841706a4f76ec424b8336a195d3f6fb406f6eb4
        allowPickle: true
        trainedWith: ["numpy==2.4.6", "scikit-learn==1.9.1"]
    - name: linear
      model:
        uri: file://./members/linear.pkl
        format: SKLearn
        sha256: 958008e8373141c38d8c5980ca55818d6a2e583997e344e183b05cab424def51
        allowPickle: true
        trainedWith: ["numpy==2.4.6", "scikit-learn==1.9.1"]
  combination: {rule: Transform, predictions: Values}
  transforms:
    - type: Functions
      allowCode: true
      files:
        functions:
          uri: file://./functions.zip
          sha256: 4213f6953da3ac484e88404bab291b423922110dd5be00e8974b4a3b320e4779
          trainedWith: [
            "annotated-doc==0.0.7", "anyio==4.17.0", "cloudpickle==3.1.3", "fastapi==0.171.0", "joblib==1.6.0",
            "numpy==2.4.6", "opentelemetry-api==1.46.2", "pydantic==2.14.4", "python==3.11",
            "scikit-learn==1.9.1", "starlette==1.11.2",]
        project:
          uri: file://./project/stored.zip
          sha256: f9cd17018163479fd8db0dfdc9739214b14611aec82c52db7a259de0febf0f21
      options:
        inputs:
          - name: numbers
            datatype: FP64
            shape: [2]
            examples: [
              # area   rooms
                "130", "4",
                "52",  "3",
                "170", "5"]
            publicExamples: false
            columns: [area, rooms]
            columnTypes: [Float, Float]
        outputs:
          - {name: price, datatype: FP64, shape: []}
        predict: true
        namedResults: true
        exactResults: true
        app: {path: "/predict"}
  inputs:
    - name: input
      datatype: FP64
      shape: [2]
      examples: [
        # 0        1
          "134.7", "6.0",
          "20.5",  "3.0",
          "188.3", "1.0"]
  outputs:
    - {name: output, datatype: FP64, shape: []}
  verification:
    uri: file://./ensemble.samples.npz
    sha256: bfad4f0a03a439839d3b365a3f0ded957f36e59f1da9a1eb4f01eba6286efbe9
