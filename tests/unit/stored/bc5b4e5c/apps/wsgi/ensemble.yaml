# Written by ensemblectl.save. It runs your own code, which a cluster must allow.
apiVersion: ensembles.dev/v1alpha1
kind: InferenceEnsemble
metadata:
  name: wsgi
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
          sha256: 5ad3916aac17f8758eafd258bb94d8b6f6a70bf4e265ca4a474613544147f5ef
          trainedWith: [
            "blinker==1.9.0", "click==8.5.1", "cloudpickle==3.1.3", "flask==3.1.3", "itsdangerous==2.2.0",
            "jinja2==3.1.6", "joblib==1.6.0", "markupsafe==3.0.4", "numpy==2.4.6", "python==3.11",
            "scikit-learn==1.9.1", "werkzeug==3.1.9",]
        project:
          uri: file://./project/stored.zip
          sha256: 24aa3c164935ee915bddfe9ce02b02a9d13d37db8fc7cde655655bcdd72a31d6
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
    sha256: 442999712cfd18b6a5a7ef43ab564907bd4ddbaa0dab4b02fcd78754941a0761
