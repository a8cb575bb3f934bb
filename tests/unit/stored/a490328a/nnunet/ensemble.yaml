apiVersion: ensembles.dev/v1alpha1
kind: InferenceEnsemble
metadata:
  name: balls
spec:
  transforms:
    - type: NnUNet
      options: {maxVoxels: 134217728, scanMemoryMib: 10240}
      files:
        plans:
          uri: "file://./nnUNetTrainer__nnUNetPlans__3d_fullres-members/nnunet.json"
          sha256: f024ccbdbb32f4c66ee9ce177b761df37e00d6d98580d0a22ed1b09fa42c24f9
      allowPickle: true
    - type: SlidingWindows
      options:
        convention: nnUNet
        overlap: 0.5
        channels: First
        maxWindows: 1048576
        maxOutputElements: 68719476736
    - {type: Flips, options: {axes: [0, 1, 2], channels: First}}
  inputs:
    - {name: patch, datatype: FP32, shape: [1, 16, 16, 16]}
  outputs:
    - {name: logits, datatype: FP32, shape: [3, 16, 16, 16], kind: Regression}
  members:
    - name: fold-0
      model:
        uri: "file://./nnUNetTrainer__nnUNetPlans__3d_fullres-members/fold-0.onnx"
        sha256: "739d940897143c537aa4a47681d0f77e70f3bc99c6abee7e82efe1d78712003b"
        format: ONNX
      batchSizes: [1]
    - name: fold-1
      model:
        uri: "file://./nnUNetTrainer__nnUNetPlans__3d_fullres-members/fold-1.onnx"
        sha256: c0175ca3e9ec54efd2100e6859519266a23439a1d7fde81781af035e020cd971
        format: ONNX
      batchSizes: [1]
  combination: {rule: Mean}
  serving: {timeoutMs: 86400000, memberTimeoutMs: 600000, startupTimeoutMs: 3600000, maxBodyMib: 1024}
  verification: {uri: file://./ensemble.samples.npz, sha256: b9e9ddb5f60f3820fba5f4bf7520fc829209dd91da7f0e76beba238826f56e28}
