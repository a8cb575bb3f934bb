apiVersion: ensembles.dev/v1alpha1
kind: InferenceEnsemble
metadata: {name: tiles, namespace: vision}
spec:
  members:
  - {name: big, model: {uri: "https://nowhere/big", format: ONNX, sha256: aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa}}
  - {name: small, model: {uri: "https://nowhere/small", format: ONNX, sha256: bbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbb}}
  inputs: [{name: image, datatype: FP32, shape: [3, 64, 64]}]
  outputs: [{name: scores, datatype: FP32, shape: [2, 64, 64], kind: Segmentation, predictions: Logits}]
  transforms:
  - {type: Photo, options: {longestSide: 2048, reducedDecoding: true, maxPixels: 20000000}}
  - type: Python
    allowCode: true
    files: {code: {uri: "https://nowhere/stains.py", sha256: dddddddddddddddddddddddddddddddddddddddddddddddddddddddddddddddd, secretName: store}}
    options: {className: Stains, parameters: {gain: 1.5}}
  - {type: SlidingWindows, options: {size: [128, 128], overlap: 0.5, blending: Constant, maxWindows: 4096}}
  - {type: Flips, options: {axes: [0, 1]}}
  - {type: Letterbox, options: {fill: 0}}
  serving: {transformWorkers: 3}
  objective: {itemShape: [512, 512, 3]}
  verification: {uri: "https://nowhere/tiles.samples.npz", sha256: cccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccc, secretName: store}
