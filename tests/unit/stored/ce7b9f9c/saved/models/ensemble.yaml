# Written by ensemblectl.save.
apiVersion: ensembles.dev/v1alpha1
kind: InferenceEnsemble
metadata:
  name: models
spec:
  members:
    - name: first
      model:
        uri: file://./members/first.txt
        format: LightGBM
        sha256: 1c768fc07dc392b9d8786054c1a1b26cc0c508a0777ee8efd56d0d1e86c45b20
    - name: second
      model:
        uri: file://./members/second.txt
        format: LightGBM
        sha256: dbde0f4865c92df93dfb94b6f9fe119d191b630d01ccc975b4d230337a38cdce
  combination: {rule: Mean, predictions: Values}
  inputs:
    - name: numbers
      datatype: FP64
      shape: [2]
      examples: [
        # area   rooms
          "130", "5",
          "52",  "3",
          "170", "6"]
      publicExamples: true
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
    sha256: 1029eca8af8cafbe5b2726792f604b7287c1484baf325e8d2124f635bb04e2c8
