apiVersion: v2
name: ensembles
description: A Kubernetes operator that profiles model ensembles, places them on GPUs and CPUs, and serves them.
type: application
version: 0.11.0
appVersion: 0.11.0
kubeVersion: ">=1.32.0-0"
keywords: [inference, ensembles, gpu, onnx, pytorch]
