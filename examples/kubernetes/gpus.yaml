# Three members on the GPUs of one node pool: at least two replicas, and as many of eight GPUs as a p99 of 150 ms needs.
apiVersion: ensembles.dev/v1alpha1
kind: InferenceEnsemble
metadata:
  name: reviews
spec:
  objective: {p99Ms: 150}
  autoscaling: {minReplicas: 2, maxDevices: 8}
  inputs:
    - {name: tokens, datatype: INT64, shape: [-1], maxLength: 512}
  outputs:
    - {name: logits, datatype: FP32, shape: [5]}
  members:
    - name: large
      model:
        uri: https://models.example.com/large.pt2
        format: TorchExport
        sha256: 9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08
      weight: 2
      precision: BF16
    - name: medium
      model:
        uri: https://models.example.com/medium.pt2
        format: TorchExport
        sha256: 60303ae22b998861bce3b28f33eec1be758a213c86c93c076dbe9f558c11c752
    - name: small
      model:
        uri: https://models.example.com/small.onnx
        format: ONNX
        sha256: fd61a03af4f77d870fc21e05e7e80678095c92d808cfb3b5c279ee04c74aca13
  combination:
    rule: SoftVote
    predictions: Logits
  devices:
    kinds: [GPU]
  placement:
    nodeSelector: {pool: gpus}
    tolerations:
      - {key: pool, operator: Equal, value: gpus, effect: NoSchedule}
  rollout:
    strategy: RollingUpdate
    progressTimeoutSeconds: 900
  serving:
    timeoutMs: 2000
    quorum: {minMembers: 2, deadlineMs: 200}
