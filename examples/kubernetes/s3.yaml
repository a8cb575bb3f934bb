# Models in an S3-compatible store. The Secret's keys become environment variables of the init container that downloads them,
# and of no other container. Set AWS_ENDPOINT_URL for stores other than Amazon S3.
apiVersion: v1
kind: Secret
metadata:
  name: models-reader
stringData:
  AWS_ACCESS_KEY_ID: change-me
  AWS_SECRET_ACCESS_KEY: change-me
  AWS_ENDPOINT_URL: https://minio.example.com:9000
---
apiVersion: ensembles.dev/v1alpha1
kind: InferenceEnsemble
metadata:
  name: from-s3
spec:
  inputs:
    - {name: x, datatype: FP32, shape: [16]}
  outputs:
    - {name: y, datatype: FP32, shape: [4]}
  members:
    - name: first
      model:
        uri: s3://models/first.onnx
        format: ONNX
        secretName: models-reader
    - name: second
      model:
        uri: s3://models/second.onnx
        format: ONNX
        secretName: models-reader
  devices:
    kinds: [CPU]
