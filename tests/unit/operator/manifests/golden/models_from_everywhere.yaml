apiVersion: v1
kind: Service
metadata:
  name: trio
  namespace: team
  labels:
    app.kubernetes.io/name: ensemble-runtime
    app.kubernetes.io/instance: trio
    app.kubernetes.io/component: shard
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
spec:
  type: ClusterIP
  selector:
    ensembles.dev/ensemble: trio
    ensembles.dev/role: head
    ensembles.dev/shard: '0'
  ports:
  - name: http
    port: 8000
    targetPort: http
    protocol: TCP
    appProtocol: http
  - name: grpc
    targetPort: grpc
    protocol: TCP
    appProtocol: kubernetes.io/h2c
    port: 8001
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: trio-config-99c04e0f86
  namespace: team
  labels:
    app.kubernetes.io/name: ensemble-runtime
    app.kubernetes.io/instance: trio
    app.kubernetes.io/component: shard
    app.kubernetes.io/managed-by: ensemble-operator
    app.kubernetes.io/part-of: ensembles
    ensembles.dev/ensemble: trio
    ensembles.dev/config: 99c04e0f86
  ownerReferences:
  - apiVersion: ensembles.dev/v1alpha1
    kind: InferenceEnsemble
    name: trio
    uid: 6f1c0f6e-0000-4000-8000-000000000001
    controller: true
    blockOwnerDeletion: false
immutable: true
data:
  config.json: '{"name":"trio","members":[{"name":"one","model":{"uri":"s3://bucket/one.onnx","format":"ONNX","sha256":"aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa"}},{"name":"two","model":{"uri":"file:///mnt/claims/shared/models/two.onnx","format":"ONNX","sha256":"bbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbb"}},{"name":"three","model":{"uri":"https://models.example/three.onnx","format":"TorchScript","sha256":"cccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccc"}}],"inputs":[{"name":"x","datatype":"FP32","shape":[4]}],"outputs":[{"name":"y","datatype":"FP32","shape":[2]}],"devices":[{"name":"cpu0","kind":"CPU","type":"cpu-2","memoryBytes":339738624}],"cells":[{"device":"cpu0","member":"one","batchSize":8},{"device":"cpu0","member":"two","batchSize":8},{"device":"cpu0","member":"three","batchSize":8}],"serving":{"grpcPort":8001},"listen":{"host":"::"},"predictedRowsPerSecond":1234.5}'
  fetch-0.json: '{"members": [{"name": "three", "model": {"uri": "https://models.example/three.onnx", "format": "TorchScript",
    "sha256": "cccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccc"}}]}'
  fetch-1.json: '{"members": [{"name": "one", "model": {"uri": "s3://bucket/one.onnx", "format": "ONNX", "sha256": "aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa"}}]}'
---
apiVersion: v1
kind: Pod
metadata:
  name: trio-50bee293-0-0
  namespace: team
  labels:
    app.kubernetes.io/name: ensemble-runtime
    app.kubernetes.io/instance: trio
    app.kubernetes.io/component: shard
    app.kubernetes.io/managed-by: ensemble-operator
    app.kubernetes.io/part-of: ensembles
    ensembles.dev/ensemble: trio
    ensembles.dev/plan: b3d14d4b1a7d74d6
    ensembles.dev/revision: 270181f01f
    ensembles.dev/edition: 5036b67925
    ensembles.dev/copy: '0'
    ensembles.dev/shard: '0'
    ensembles.dev/role: head
    ensembles.dev/config: 99c04e0f86
  ownerReferences:
  - apiVersion: ensembles.dev/v1alpha1
    kind: InferenceEnsemble
    name: trio
    uid: 6f1c0f6e-0000-4000-8000-000000000001
    controller: true
    blockOwnerDeletion: false
  annotations:
    cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes: tmp,shm,cache
    ensembles.dev/devices: '[{"name":"cpu0","node":"node-a","kind":"CPU","type":"cpu-2","memoryBytes":8589934592,"cores":[],"uuid":null,"source":"Node"}]'
    ensembles.dev/cells: '[{"node":"node-a","device":"cpu0","member":"one","batchSize":8},{"node":"node-a","device":"cpu0","member":"two","batchSize":8},{"node":"node-a","device":"cpu0","member":"three","batchSize":8}]'
    ensembles.dev/model-bytes: '608174080'
    ensembles.dev/update: '{"current":{"id":"270181f01f","members":{"one":{"weight":1.0,"shadow":false,"uri":"s3://bucket/one.onnx","sha256":"aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa"},"two":{"weight":1.0,"shadow":false,"uri":"file:///mnt/claims/shared/models/two.onnx","sha256":"bbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbb"},"three":{"weight":1.0,"shadow":false,"uri":"https://models.example/three.onnx","sha256":"cccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccc"}},"timeoutMs":30000.0}}'
    ensembles.dev/version: 270181f01f
    ensembles.dev/candidate: ''
    ensembles.dev/fitted: 7c4cb9f29a6044e4
    ensembles.dev/download-secrets: one=store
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
  tolerations: []
  containers:
  - name: runtime
    image: registry.example/runtime:full
    imagePullPolicy: IfNotPresent
    command:
    - ensemble-runtime
    - --log-level
    - INFO
    - serve
    - --cache
    - /var/cache/ensembles
    - --termination-message
    - /dev/termination-log
    - --fetched
    - /etc/ensemble/config.json
    env:
    - name: HOME
      value: /tmp
    - name: USER
      value: ensembles
    - name: NVIDIA_VISIBLE_DEVICES
      value: void
    - name: ENSEMBLE_UPDATE_FILE
      value: /etc/ensemble-update/update.json
    - name: ENSEMBLE_DOWNLOAD_SIDECARS
      value: '{"one": "fetch-updates-0"}'
    resources:
      requests:
        cpu: '2'
        memory: 1482Mi
      limits:
        cpu: '2'
        memory: 1482Mi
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
    - name: update
      mountPath: /etc/ensemble-update
      readOnly: true
    ports:
    - name: http
      containerPort: 8000
      protocol: TCP
    - name: grpc
      containerPort: 8001
      protocol: TCP
    startupProbe:
      httpGet:
        path: /v2/health/ready
        port: http
      periodSeconds: 1
      failureThreshold: 610
      timeoutSeconds: 5
    readinessProbe:
      httpGet:
        path: /v2/health/ready
        port: http
      periodSeconds: 2
      failureThreshold: 2
      timeoutSeconds: 5
    livenessProbe:
      httpGet:
        path: /v2/health/live
        port: http
      periodSeconds: 10
      failureThreshold: 3
      timeoutSeconds: 5
    lifecycle:
      preStop:
        exec:
          command:
          - sh
          - -c
          - kill -s USR1 1; sleep 5
  volumes:
  - name: config
    configMap:
      name: trio-config-99c04e0f86
  - name: tmp
    emptyDir: {}
  - name: shm
    emptyDir:
      medium: Memory
      sizeLimit: 6Mi
  - name: cache
    emptyDir: {}
  - name: claim-0
    persistentVolumeClaim:
      claimName: shared
      readOnly: true
  - name: update
    downwardAPI:
      items:
      - path: update.json
        fieldRef:
          fieldPath: metadata.annotations['ensembles.dev/update']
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
    - /etc/ensemble/fetch-0.json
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
        memory: 1482Mi
      limits:
        cpu: '2'
        memory: 1482Mi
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
  - name: fetch-1
    image: registry.example/runtime:full
    imagePullPolicy: IfNotPresent
    command:
    - ensemble-runtime
    - fetch
    - --cache
    - /var/cache/ensembles
    - /etc/ensemble/fetch-1.json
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
        cpu: '2'
        memory: 1482Mi
      limits:
        cpu: '2'
        memory: 1482Mi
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
  - name: fetch-updates-0
    image: registry.example/runtime:full
    imagePullPolicy: IfNotPresent
    command:
    - ensemble-runtime
    - fetch-updates
    - --cache
    - /var/cache/ensembles
    - --address
    - fetch-updates-0
    - --file=one
    - --updates
    - /etc/ensemble-update/update.json
    - /etc/ensemble/config.json
    env:
    - name: HOME
      value: /
    - name: USER
      value: ensembles
    - name: NVIDIA_VISIBLE_DEVICES
      value: void
    envFrom:
    - secretRef:
        name: store
    resources:
      requests:
        cpu: 100m
        memory: 384Mi
      limits:
        cpu: 100m
        memory: 384Mi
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
    - name: cache
      mountPath: /var/cache/ensembles
    - name: update
      mountPath: /etc/ensemble-update
      readOnly: true
    restartPolicy: Always
  restartPolicy: Always
  terminationGracePeriodSeconds: 20
