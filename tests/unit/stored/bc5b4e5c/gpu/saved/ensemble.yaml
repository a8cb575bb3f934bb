# Written by ensemblectl.save. It runs your own code, which a cluster must allow.
apiVersion: ensembles.dev/v1alpha1
kind: InferenceEnsemble
metadata:
  name: saved
spec:
  members:
    - name: folds-0
      model:
        uri: file://./members/folds-0.onnx
        format: ONNX
        sha256: 7491598da99edf547e7f5072788f989ef7c2d9731bd3247573d370de8f1d5c00
    - name: folds-1
      model:
        uri: file://./members/folds-1.onnx
        format: ONNX
        sha256: 3ae9cb3620b885fe81491b9fd56137a4a0fc9283b29408b523f7ee14bbdc8711
  combination: {rule: Transform, predictions: Values}
  transforms:
    - type: Functions
      allowCode: true
      files:
        functions:
          uri: file://./functions.zip
          sha256: 88ed07cc887baa84716220887ab7ed96a46d4b238c2054fc0104e50c3c39c390
          trainedWith: ["cloudpickle==3.1.3", "numpy==2.5.5", "python==3.14", "torch==2.15.0"]
        project:
          uri: file://./project/stored.zip
          sha256: 9061e6b676d9c01f04e315945c96b48f5affad9b67e1cdb6aaaf07cd2f387493
      options:
        inputs:
          - {name: x, datatype: FP64, shape: [4]}
        outputs:
          - {name: probabilities, datatype: FP64, shape: [3], kind: MultiClass}
        predict: true
        namedResults: true
        exactResults: true
  inputs:
    - {name: input, datatype: FP32, shape: [4]}
  outputs:
    - {name: output, datatype: FP32, shape: [3]}
  verification:
    uri: file://./ensemble.samples.npz
    sha256: 02029035dc0a7e5b1520e4c242795793dfa1069792ce6e8e5de6851b260c9a0a
