# Written by ensemblectl.save.
apiVersion: ensembles.dev/v1alpha1
kind: InferenceEnsemble
metadata:
  name: no-functions
spec:
  members:
    - name: lightgbm
      model:
        uri: file://./members/lightgbm.txt
        format: LightGBM
        sha256: 1c768fc07dc392b9d8786054c1a1b26cc0c508a0777ee8efd56d0d1e86c45b20
    - name: xgboost
      model:
        uri: file://./members/xgboost.ubj
        format: XGBoost
        sha256: c653631f682d044a86dc57788e808a2cb9f478710d8305bdc1317751727fa6be
  combination: {rule: Mean, predictions: Values}
  inputs:
    - name: numbers
      datatype: FP64
      shape: [2]
      examples: [
        # area     rooms
          "134.7", "5.0",
          "20.5",  "1.0",
          "188.3", "3.0"]
      publicExamples: false
      columns: [area, rooms]
      columnTypes: [
        Float,
        Integer]  # rooms
      allowInfinity: true
    - name: texts
      datatype: BYTES
      shape: [1]
      maxBytes: 256
      examples: [
        # wall
          brick]
      publicExamples: true
      columns: [wall]
      columnTypes: [
        Text]  # wall
      positions: [2]
  outputs:
    - {name: prediction, datatype: FP64, shape: []}
  verification:
    uri: file://./ensemble.samples.npz
    sha256: 2d10110cf3bfa46a4596723c1693131ff076705a3e0df34457e4ee3710e51971
