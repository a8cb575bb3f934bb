apiVersion: v1
kind: ConfigMap
metadata:
  name: profile-c41a6b9731cc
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
  request.json: '{"members": [{"name": "one", "model": {"uri": "file:///mnt/claims/shared/one.onnx", "format": "ONNX"}}],
    "inputs": [{"name": "x", "datatype": "FP32", "shape": [4], "maxLength": 1024}], "outputs": [{"name": "y", "datatype":
    "FP32", "shape": [2], "maxLength": 1024}], "devices": [{"name": "cpu0", "kind": "CPU", "type": "cpu-2", "memoryBytes":
    1}], "batchSizes": [4], "folds": true}'
---
apiVersion: v1
kind: Pod
metadata:
  name: profile-c41a6b9731cc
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
    ensembles.dev/devices: '[{"name":"cpu0","node":"node-a","kind":"CPU","type":"cpu-2","memoryBytes":8589934592,"cores":[],"uuid":null,"source":"Node"}]'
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
    image: registry.example/runtime:onnx
    imagePullPolicy: IfNotPresent
    command:
    - ensemble-runtime
    - --log-level
    - INFO
    - profile
    - --cache
    - /var/cache/ensembles
    - --termination-message
    - /dev/termination-log
    - /etc/ensemble/request.json
    env:
    - name: HOME
      value: /tmp
    - name: USER
      value: ensembles
    - name: NVIDIA_VISIBLE_DEVICES
      value: void
    resources:
      requests:
        cpu: '2'
        memory: 1Gi
      limits:
        cpu: '2'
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
    - name: claim-0
      mountPath: /mnt/claims/shared
      readOnly: true
  volumes:
  - name: config
    configMap:
      name: profile-c41a6b9731cc
  - name: tmp
    emptyDir: {}
  - name: shm
    emptyDir:
      medium: Memory
      sizeLimit: 64Mi
  - name: cache
    emptyDir: {}
  - name: claim-0
    persistentVolumeClaim:
      claimName: shared
      readOnly: true
  affinity:
    nodeAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        nodeSelectorTerms:
        - matchFields:
          - key: metadata.name
            operator: In
            values:
            - node-a
  restartPolicy: Never
  activeDeadlineSeconds: 3600
