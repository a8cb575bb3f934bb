apiVersion: ensembles.dev/v1alpha1
kind: InferenceEnsemble
metadata: {name: pair, namespace: vision}
spec:
  members:
  - name: big
    model: {uri: "https://nowhere/big", format: ONNX, sha256: aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa}
    weight: 2
    precision: FP16
    batchSizes: [1, 8]
    columns: [age, debt, rent, income]
  - {name: small, fuse: false, predictions: Logits, classes: [dog, cat, owl], model: {uri: "https://nowhere/small", format: TorchScript, trainedWith: ["python==3.11"], requireVersions: true, sha256: bbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbb}}
  inputs: [{name: x, datatype: FP32, shape: [4], columns: [age, debt, rent, income], columnTypes: [Integer, Float, Float, Float]}]
  outputs: [{name: y, datatype: FP32, shape: [3], classes: [cat, dog, owl], kind: MultiClass}]
  combination:
    rule: SoftVote
    predictions: Probabilities
    cascade: {agreement: 0.995, stages: [[small], [big]], thresholds: [0.61], reached: [1, 0.25]}
  serving: {hosting: PerDevice, gateways: 2, apiKeys: {secretName: keys}, quorum: {minMembers: 1, deadlineMs: 50}, predictionLog: {uri: "pvc://logs/pair", sampleRatio: 0.05}}
  verification: {uri: "https://nowhere/pair.samples.npz", sha256: cccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccc}
  placement: {env: [{name: TZ, value: UTC}], nodeSelector: {pool: gpu}, tolerations: [{key: gpu, operator: Exists}]}
  rollout: {strategy: Recreate, analysis: {minRows: 2000, minAgreement: 0.97}}
  devices: {simulated: [{type: A100, count: 4, memoryMib: 1000}]}
---
apiVersion: ensembles.dev/v1alpha1
kind: ModelProfile
metadata: {name: big}
spec:
  model: {sha256: aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa}
  deviceType: A100
  precision: FP16
  points: [{batchSize: 1, seconds: 0.01, memoryMib: 500}, {batchSize: 8, seconds: 0.04, memoryMib: 600}]
---
apiVersion: ensembles.dev/v1alpha1
kind: ModelProfile
metadata: {name: small}
spec:
  model: {sha256: bbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbb}
  deviceType: A100
  points: [{batchSize: 1, seconds: 0.004, memoryMib: 200}, {batchSize: 8, seconds: 0.01, memoryMib: 300}]
  interference: [{sha256: aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa, factor: 0.9}]
