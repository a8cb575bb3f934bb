apiVersion: ensembles.dev/v1alpha1
kind: InferenceEnsemble
metadata:
  name: churn
spec:
  transforms:
    - type: AutoGluon
      files:
        generator:
          uri: "file://./churn-members/feature-generator.autogluon"
          sha256: "77a9731ef85d114f7c36894d7017458a86d58615f1e36e0fb6fabb6f9823d9f9"
      allowPickle: true
      options:
        predictor: "../churn"
        model: LinearModel_BAG_L2
        inputs:
          - name: input
            datatype: FP64
            shape: [6]
            examples: ["1", "1", "1", "1", "10000001", "1"]
            columns: [age, "monthly spend", balance, calls, shop, active]
            columnTypes: [Integer, Float, Float, Integer, Float, Boolean]
          - name: categories
            datatype: BYTES
            shape: [5]
            maxBytes: 256
            examples: ["a short text", "a short text", "a short text", "2024-01-15T09:30:00", "2024-01-15"]
            columns: [city, plan, region, joined, renewed]
            columnTypes: [String, String, String, Timestamp, String]
          - name: text
            datatype: BYTES
            shape: [1]
            maxBytes: 4096
            examples: ["a short text"]
            columns: [comment]
            columnTypes: [String]
  inputs:
    - {name: features, datatype: FP64, shape: [36]}
    - name: level1
      datatype: FP32
      shape: [6]
      stack:
        groups:
          - [lightgbm-bag-l1-s1f1, lightgbm-bag-l1-s1f2]
          - [randomforest-bag-l1-s1f1]
          - [catboost-bag-l1-s1f1, catboost-bag-l1-s1f2]
          - [xgboost-bag-l1-s1f1, xgboost-bag-l1-s1f2]
          - [linearmodel-bag-l1-s1f1, linearmodel-bag-l1-s1f2]
          - [neuralnettorch-bag-l1-s1f1, neuralnettorch-bag-l1-s1f2]
        elements: [1]
  outputs:
    - {name: probabilities, datatype: FP32, shape: [2], kind: Binary, classes: [churn, stay]}
    - {name: label, datatype: BYTES, shape: [], kind: Label, of: probabilities, threshold: 0.37}
  members:
    - name: lightgbm-bag-l1-s1f1
      weight: 0.0
      batchSizes: [1, 32, 256]
      model:
        uri: "file://./churn-members/lightgbm-bag-l1-s1f1.autogluon"
        sha256: "8d0f3786f6590a81288d29faebba86a4391abbb29388de451565536b53975fc5"
        format: AutoGluon
        allowPickle: true
    - name: lightgbm-bag-l1-s1f2
      weight: 0.0
      batchSizes: [1, 32, 256]
      model:
        uri: "file://./churn-members/lightgbm-bag-l1-s1f2.autogluon"
        sha256: "7e6ca65a51de2cb78d70ab49c1098e50d04d849a6ebd7add611f30c0733acbb9"
        format: AutoGluon
        allowPickle: true
    - name: randomforest-bag-l1-s1f1
      weight: 0.0
      batchSizes: [1, 32, 256]
      model:
        uri: "file://./churn-members/randomforest-bag-l1-s1f1.autogluon"
        sha256: "3eede4b900e5f957723234ae36c2baf38041b4c29a5019723c843974ccfa1ec5"
        format: AutoGluon
        allowPickle: true
    - name: catboost-bag-l1-s1f1
      weight: 0.0
      batchSizes: [1, 32, 256]
      model:
        uri: "file://./churn-members/catboost-bag-l1-s1f1.autogluon"
        sha256: a764f294a11dd62a314ebf140ceed95280318d31982d4717054a14295937700a
        format: AutoGluon
        allowPickle: true
    - name: catboost-bag-l1-s1f2
      weight: 0.0
      batchSizes: [1, 32, 256]
      model:
        uri: "file://./churn-members/catboost-bag-l1-s1f2.autogluon"
        sha256: dc14c1e9dd8788035918562d44c4bf8720438505513e2d44af202c6090728d4d
        format: AutoGluon
        allowPickle: true
    - name: xgboost-bag-l1-s1f1
      weight: 0.0
      batchSizes: [1, 32, 256]
      model:
        uri: "file://./churn-members/xgboost-bag-l1-s1f1.autogluon"
        sha256: "3b5c34041447147ee1ce3bb1e281848e523fceb7158e608ce41654556146c5ca"
        format: AutoGluon
        allowPickle: true
    - name: xgboost-bag-l1-s1f2
      weight: 0.0
      batchSizes: [1, 32, 256]
      model:
        uri: "file://./churn-members/xgboost-bag-l1-s1f2.autogluon"
        sha256: d085fb7e681cac8297e7cbb33b1be9c965b00e5119fc519e30b8c0f3c4aa35da
        format: AutoGluon
        allowPickle: true
    - name: linearmodel-bag-l1-s1f1
      weight: 0.0
      batchSizes: [1, 32, 256]
      model:
        uri: "file://./churn-members/linearmodel-bag-l1-s1f1.autogluon"
        sha256: ee195aa275c02d5296292770403cae5e31319d207768a5909ecad9a8fabf8282
        format: AutoGluon
        allowPickle: true
    - name: linearmodel-bag-l1-s1f2
      weight: 0.0
      batchSizes: [1, 32, 256]
      model:
        uri: "file://./churn-members/linearmodel-bag-l1-s1f2.autogluon"
        sha256: d0fe2d158499f58c7fc41e671b7238ada0e3b585739a0ed009e6dedb46cb325b
        format: AutoGluon
        allowPickle: true
    - name: neuralnettorch-bag-l1-s1f1
      weight: 0.0
      batchSizes: [1, 32, 256]
      model:
        uri: "file://./churn-members/neuralnettorch-bag-l1-s1f1.autogluon"
        sha256: beb8da7ba478b6e36a57f5619b630a6b04c9c236ae8c8db4c34c3d3f94f6ba1a
        format: AutoGluon
        allowPickle: true
    - name: neuralnettorch-bag-l1-s1f2
      weight: 0.0
      batchSizes: [1, 32, 256]
      model:
        uri: "file://./churn-members/neuralnettorch-bag-l1-s1f2.autogluon"
        sha256: "52ec92efe357e49d203e772ed81e14df6e025ce4504a3c6c27adf2ae082b3ec7"
        format: AutoGluon
        allowPickle: true
    - name: linearmodel-bag-l2-s1f1
      level: 2
      weight: 0.5
      batchSizes: [1, 32, 256]
      model:
        uri: "file://./churn-members/linearmodel-bag-l2-s1f1.autogluon"
        sha256: "8bfe788e80d5121b02da3f369a4c6a219b7a13342932478f70c4bde8cac8afbb"
        format: AutoGluon
        allowPickle: true
    - name: linearmodel-bag-l2-s1f2
      level: 2
      weight: 0.5
      batchSizes: [1, 32, 256]
      model:
        uri: "file://./churn-members/linearmodel-bag-l2-s1f2.autogluon"
        sha256: "522405a541b210e914934fecb1546e52be4a49363743f0adfe72ce2db46133c4"
        format: AutoGluon
        allowPickle: true
  combination: {rule: WeightedMean}
  serving: {hosting: PerDevice, transformWorkers: 1}
  verification:
    uri: file://./ensemble.samples.npz
    sha256: 1666e06fc19959c3e191be50ad9cbdd053640c4e0442b4de7beb8efa5d75d69d
