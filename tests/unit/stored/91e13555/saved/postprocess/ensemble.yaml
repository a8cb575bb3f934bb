# Written by ensemblectl.save. It runs your own code, which a cluster must allow.
apiVersion: ensembles.dev/v1alpha1
kind: InferenceEnsemble
metadata:
  name: postprocess
spec:
  members:
    - name: trees
      model:
        uri: file://./members/trees.txt
        format: LightGBM
        sha256: 7c8bcea84ba38e8ed08f3746dae82e712a609c3627524a311b6001213f210098
    - name: linear
      model:
        uri: file://./members/linear.zip
        format: Python
        sha256: cc4e34eaa7f34b1e295b7140298537fd122a30e48c367765c01c2e10240f26d8
        className: Member
        allowCode: true
        trainedWith: ["cloudpickle==3.1.3", "numpy==2.4.6", "python==3.11"]
      weight: 3.0
      inputs: {input: input}
      deviceKinds: [CPU]
  combination: {rule: WeightedMean, predictions: Values}
  transforms:
    - type: Functions
      allowCode: true
      files:
        functions:
          uri: file://./functions.zip
          sha256: b6c00d3e4ae73b209c85a52db50a30adfd61598c34beacd99cbb1df4ad27030a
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
          - name: values
            datatype: BYTES
            shape: [1]
            maxBytes: 64
            columns: [sold]
            columnTypes: [
              Timestamp]  # sold
            positions: [3]
        outputs:
          - {name: price, datatype: FP64, shape: []}
          - {name: band, datatype: BYTES, shape: [], maxBytes: 16777216}
        batched: true
        postprocess: true
  inputs:
    - name: input
      datatype: FP64
      shape: [3]
      examples: [
        # 0        1      2
          "134.7", "5.0", "1.0",
          "100.0", "1.0", "0.0",
          "20.5",  "3.0", "1.0"]
  outputs:
    - {name: prediction, datatype: FP64, shape: []}
  verification:
    uri: file://./ensemble.samples.npz
    sha256: 5b1e3d29a66b6675df8cc3f21a83f1f947f3b7153a5d754f2eedecef6894cea9
