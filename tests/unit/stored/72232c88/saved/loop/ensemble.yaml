# Written by ensemblectl.save. It runs your own code, which a cluster must allow.
apiVersion: ensembles.dev/v1alpha1
kind: InferenceEnsemble
metadata:
  name: loop
spec:
  members:
    - name: linear
      model:
        uri: file://./members/linear.pkl
        format: SKLearn
        sha256: 11e2d78966ac40b977644fcb829d430ff7288f34416de85aafe99b2e7e3ce79b
        allowPickle: true
        trainedWith: ["numpy==2.4.6", "scikit-learn==1.9.1"]
  combination: {rule: Transform, predictions: Values}
  transforms:
    - type: Functions
      allowCode: true
      files:
        functions:
          uri: file://./functions.zip
          sha256: 64ce84bbe12ae6603c4544d1f9027ba4c81fa8f2f2027f617977a7c85f36cf92
          trainedWith: ["cloudpickle==3.1.3", "numpy==2.4.6", "python==3.11", "scikit-learn==1.9.1"]
        originals:
          uri: file://./originals.zip
          sha256: a8ecfaa36d7feae48b90fa068559ed11f6ce99448e555df20d4376f3b25424a5
          trainedWith: ["cloudpickle==3.1.3", "numpy==2.4.6", "python==3.11", "scikit-learn==1.9.1"]
      options:
        inputs:
          - name: json
            datatype: BYTES
            shape: [1]
            maxBytes: 4194304
            examples: [
              # history
                "[0.5]"]
            publicExamples: true
            columns: [history]
            columnTypes: [
              Text]  # history
            encoding: JSON
          - name: numbers
            datatype: FP64
            shape: [1]
            examples: [
              # steps
                "2",
                "1",
                "3"]
            publicExamples: true
            columns: [steps]
            columnTypes: [
              Integer]  # steps
            positions: [1]
        outputs:
          - {name: prediction, datatype: FP64, shape: [-1], maxLength: 16777216}
        predict: true
        sentRecords: true
  inputs:
    - name: input
      datatype: FP64
      shape: [3]
      examples: [
        # 0        1        2
          "0.0",   "0.479", "0.841",
          "0.841", "0.997", "0.909",
          "0.909", "0.598", "0.141"]
  outputs:
    - {name: output, datatype: FP64, shape: []}
  verification:
    uri: file://./ensemble.samples.npz
    sha256: 5a73cc17a1be738435844a2e7eefd9c2c527416fa9b9f925b7bf0552c1c4ac49
