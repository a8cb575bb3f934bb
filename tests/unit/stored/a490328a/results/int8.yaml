apiVersion: ensembles.dev/v1alpha1
kind: InferenceEnsemble
metadata: {name: wide}
spec:
  inputs: [{name: x, datatype: FP32, shape: [64]}]
  outputs: [{name: y, datatype: FP32, shape: [64], kind: Regression}]
  members:
  - name: wide
    model: {uri: "file://./wide.onnx", format: ONNX, sha256: 4f9c76442f1f6311d950018b4fe0852aa23b1a1c0631effc26346f24748073b6}
    precision: INT8
    calibration: eNqlzUEOgyAUBNC7/DU1fPgCcpkGFJREJRGiTYx3Lz1DZzGbSebdcIajpLyDRQZbnsIKFigOo1ZEImJUEnEaes7ReIqBm144J6RHhyNvY4hxFEqSioI0Ga6lV8Cghr3ko4C94fOrNV9gX0idMAyWNC8NlJ1WDMqWc13SPjfYOTe5PwLPw+AK7b6+faqN188X1w9HlA==
