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
    calibration: eNqljUEOgyAQAP+yZ2pYWAH5zaKsmqgkYmwT499r39A5zGUOc8GZ9zqXDSIqWMuQF4hA0vXeERlBcRZx6FqtMSSSrENrmI1NyNjrJ2aR3jhLTgx5Ctrb5EDBkbda9grxgs9PS3lDfCE1JiiY5nF6hrbxTkFdSzmmeRufMTMP/Adw3/cXiG5CGg==
