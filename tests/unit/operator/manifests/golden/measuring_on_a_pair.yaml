apiVersion: v1
kind: ConfigMap
metadata:
  name: profile-535f185adc6d
  namespace: team
  labels:
    app.kubernetes.io/name: ensemble-runtime
    app.kubernetes.io/instance: trio
    app.kubernetes.io/component: profiler
    app.kubernetes.io/managed-by: ensemble-operator
    app.kubernetes.io/part-of: ensembles
    ensembles.dev/ensemble: trio
  ownerReferences:
  - apiVersion: ensembles.dev/v1alpha1
    kind: InferenceEnsemble
    name: trio
    uid: 6f1c0f6e-0000-4000-8000-000000000001
    controller: true
    blockOwnerDeletion: false
immutable: true
data:
  request.json: '{"member": {"name": "one", "model": {"uri": "s3://bucket/one.onnx", "format": "ONNX", "sha256": "aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa"},
    "partition": {"objective": "Memory", "latencyMs": 20.0}}, "inputs": [{"name": "x", "datatype": "FP32", "shape": [4], "maxLength":
    1024}], "devices": [{"name": "gpu3", "kind": "GPU", "type": "NVIDIA-A100-SXM4-40GB", "memoryBytes": 41943040000}, {"name":
    "cpu0", "kind": "CPU", "type": "cpu-2", "memoryBytes": 1}], "batchSizes": [1, 2, 4, 8, 16, 32, 64, 128], "chart": false}'
  fetch-0.json: '{"members": [{"name": "one", "model": {"uri": "s3://bucket/one.onnx", "format": "ONNX", "sha256": "aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa"}}]}'
---
apiVersion: v1
kind: Pod
metadata:
  name: profile-535f185adc6d
  namespace: team
  labels:
    app.kubernetes.io/name: ensemble-runtime
    app.kubernetes.io/instance: trio
    app.kubernetes.io/component: profiler
    app.kubernetes.io/managed-by: ensemble-operator
    app.kubernetes.io/part-of: ensembles
    ensembles.dev/ensemble: trio
  ownerReferences:
  - apiVersion: ensembles.dev/v1alpha1
    kind: InferenceEnsemble
    name: trio
    uid: 6f1c0f6e-0000-4000-8000-000000000001
    controller: true
    blockOwnerDeletion: false
  annotations:
    ensembles.dev/devices: '[{"name":"gpu3","node":"node-a","kind":"GPU","type":"NVIDIA-A100-SXM4-40GB","memoryBytes":41943040000,"cores":[],"uuid":null,"source":"Labels"},{"name":"cpu0","node":"node-a","kind":"CPU","type":"cpu-2","memoryBytes":8589934592,"cores":[],"uuid":null,"source":"Node"}]'
    ensembles.dev/cells: '[]'
    ensembles.dev/row-bytes: '16'
spec:
  automountServiceAccountToken: false
  enableServiceLinks: false
  securityContext:
    runAsNonRoot: true
    runAsUser: 65532
    runAsGroup: 65532
    fsGroup: 65532
    fsGroupChangePolicy: OnRootMismatch
    seccompProfile:
      type: RuntimeDefault
  tolerations:
  - key: nvidia.com/gpu
    operator: Exists
  containers:
  - name: runtime
    image: registry.example/runtime:full
    imagePullPolicy: IfNotPresent
    command:
    - ensemble-runtime
    - --log-level
    - INFO
    - partition
    - --cache
    - /var/cache/ensembles
    - --termination-message
    - /dev/termination-log
    - --pins
    - /tmp/pins.json
    - /etc/ensemble/request.json
    env:
    - name: HOME
      value: /tmp
    - name: USER
      value: ensembles
    resources:
      requests:
        cpu: '3'
        memory: 3Gi
        nvidia.com/gpu: '1'
      limits:
        cpu: '3'
        nvidia.com/gpu: '1'
    securityContext:
      allowPrivilegeEscalation: false
      capabilities:
        drop:
        - ALL
      readOnlyRootFilesystem: true
    terminationMessagePolicy: FallbackToLogsOnError
    volumeMounts:
    - name: config
      mountPath: /etc/ensemble
      readOnly: true
    - name: tmp
      mountPath: /tmp
    - name: shm
      mountPath: /dev/shm
    - name: cache
      mountPath: /var/cache/ensembles
  volumes:
  - name: config
    configMap:
      name: profile-535f185adc6d
  - name: tmp
    emptyDir: {}
  - name: shm
    emptyDir:
      medium: Memory
      sizeLimit: 64Mi
  - name: cache
    emptyDir: {}
  affinity:
    nodeAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        nodeSelectorTerms:
        - matchFields:
          - key: metadata.name
            operator: In
            values:
            - node-a
  initContainers:
  - name: fetch-0
    image: registry.example/runtime:full
    imagePullPolicy: IfNotPresent
    command:
    - ensemble-runtime
    - fetch
    - --cache
    - /var/cache/ensembles
    - --pins
    - /tmp/pins.json
    - /etc/ensemble/fetch-0.json
    env:
    - name: HOME
      value: /tmp
    - name: USER
      value: ensembles
    - name: NVIDIA_VISIBLE_DEVICES
      value: void
    envFrom:
    - secretRef:
        name: store
    resources:
      requests:
        cpu: '3'
        memory: 3Gi
      limits:
        cpu: '3'
    securityContext:
      allowPrivilegeEscalation: false
      capabilities:
        drop:
        - ALL
      readOnlyRootFilesystem: true
    terminationMessagePolicy: FallbackToLogsOnError
    volumeMounts:
    - name: config
      mountPath: /etc/ensemble
      readOnly: true
    - name: tmp
      mountPath: /tmp
    - name: shm
      mountPath: /dev/shm
    - name: cache
      mountPath: /var/cache/ensembles
  restartPolicy: Never
  activeDeadlineSeconds: 3600
