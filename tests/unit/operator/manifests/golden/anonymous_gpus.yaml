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
  name: trio-config-800548d09c
  namespace: team
  labels:
    app.kubernetes.io/name: ensemble-runtime
    app.kubernetes.io/instance: trio
    app.kubernetes.io/component: shard
    app.kubernetes.io/managed-by: ensemble-operator
    app.kubernetes.io/part-of: ensembles
    ensembles.dev/ensemble: trio
    ensembles.dev/config: 800548d09c
  ownerReferences:
  - apiVersion: ensembles.dev/v1alpha1
    kind: InferenceEnsemble
    name: trio
    uid: 6f1c0f6e-0000-4000-8000-000000000001
    controller: true
    blockOwnerDeletion: false
immutable: true
data:
  config.json: '{"name":"trio","members":[{"name":"one","model":{"uri":"https://models.example/one.onnx","format":"ONNX","sha256":"aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa"}},{"name":"two","model":{"uri":"https://models.example/two.onnx","format":"ONNX","sha256":"bbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbb"}},{"name":"three","model":{"uri":"https://models.example/three.onnx","format":"ONNX","sha256":"cccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccc"}}],"inputs":[{"name":"x","datatype":"FP32","shape":[4]}],"outputs":[{"name":"y","datatype":"FP32","shape":[2]}],"devices":[{"name":"gpu0","kind":"GPU","type":"NVIDIA-A100-SXM4-40GB","memoryBytes":41943040000},{"name":"gpu1","kind":"GPU","type":"NVIDIA-A100-SXM4-40GB","memoryBytes":41943040000}],"cells":[{"device":"gpu0","member":"one","batchSize":8,"scarceBytes":113246208},{"device":"gpu0","member":"two","batchSize":32,"scarceBytes":138412032},{"device":"gpu1","member":"three","batchSize":1,"scarceBytes":105906176}],"serving":{"startupTimeoutMs":90000.0,"drainMs":2500.0,"grpcPort":8001},"listen":{"host":"::"},"predictedRowsPerSecond":1234.5}'
  fetch-0.json: '{"members": [{"name": "one", "model": {"uri": "https://models.example/one.onnx", "format": "ONNX", "sha256":
    "aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa"}}, {"name": "two", "model": {"uri": "https://models.example/two.onnx",
    "format": "ONNX", "sha256": "bbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbb"}}, {"name": "three", "model":
    {"uri": "https://models.example/three.onnx", "format": "ONNX", "sha256": "cccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccc"}}]}'
---
apiVersion: v1
kind: Pod
metadata:
  name: trio-b619ec59-0-0
  namespace: team
  labels:
    app.kubernetes.io/name: ensemble-runtime
    app.kubernetes.io/instance: trio
    app.kubernetes.io/component: shard
    app.kubernetes.io/managed-by: ensemble-operator
    app.kubernetes.io/part-of: ensembles
    ensembles.dev/ensemble: trio
    ensembles.dev/plan: 5b5438d6147372a1
    ensembles.dev/revision: 46eabdf51b
    ensembles.dev/edition: c6045f5465
    ensembles.dev/copy: '0'
    ensembles.dev/shard: '0'
    ensembles.dev/role: head
    ensembles.dev/config: 800548d09c
  ownerReferences:
  - apiVersion: ensembles.dev/v1alpha1
    kind: InferenceEnsemble
    name: trio
    uid: 6f1c0f6e-0000-4000-8000-000000000001
    controller: true
    blockOwnerDeletion: false
  annotations:
    cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes: tmp,shm,cache
    ensembles.dev/devices: '[{"name":"gpu0","node":"node-a","kind":"GPU","type":"NVIDIA-A100-SXM4-40GB","memoryBytes":41943040000,"cores":[],"uuid":null,"source":"Labels"},{"name":"gpu1","node":"node-a","kind":"GPU","type":"NVIDIA-A100-SXM4-40GB","memoryBytes":41943040000,"cores":[],"uuid":null,"source":"Labels"}]'
    ensembles.dev/cells: '[{"node":"node-a","device":"gpu0","member":"one","batchSize":8},{"node":"node-a","device":"gpu0","member":"two","batchSize":32},{"node":"node-a","device":"gpu1","member":"three","batchSize":1}]'
    ensembles.dev/model-bytes: '625999872'
    ensembles.dev/update: '{"current":{"id":"46eabdf51b","members":{"one":{"weight":1.0,"shadow":false,"uri":"https://models.example/one.onnx","sha256":"aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa"},"two":{"weight":1.0,"shadow":false,"uri":"https://models.example/two.onnx","sha256":"bbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbb"},"three":{"weight":1.0,"shadow":false,"uri":"https://models.example/three.onnx","sha256":"cccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccccc"}},"timeoutMs":30000.0}}'
    ensembles.dev/version: 46eabdf51b
    ensembles.dev/candidate: ''
    ensembles.dev/fitted: 7c4cb9f29a6044e4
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
  - key: dedicated
    operator: Equal
    value: ml
    effect: NoSchedule
  - operator: Exists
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
    - name: ENSEMBLE_UPDATE_FILE
      value: /etc/ensemble-update/update.json
    resources:
      requests:
        cpu: '1'
        memory: 6107Mi
        nvidia.com/gpu: '2'
      limits:
        memory: 6107Mi
        nvidia.com/gpu: '2'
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
      failureThreshold: 100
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
      name: trio-config-800548d09c
  - name: tmp
    emptyDir: {}
  - name: shm
    emptyDir:
      medium: Memory
      sizeLimit: 6Mi
  - name: cache
    emptyDir: {}
  - name: update
    downwardAPI:
      items:
      - path: update.json
        fieldRef:
          fieldPath: metadata.annotations['ensembles.dev/update']
  nodeSelector:
    pool: gpu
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
        cpu: '1'
        memory: 6107Mi
      limits:
        memory: 6107Mi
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
  priorityClassName: high
  runtimeClassName: nvidia
  serviceAccountName: models
  imagePullSecrets:
  - name: registry
  restartPolicy: Always
  terminationGracePeriodSeconds: 13
