# Models on a PersistentVolumeClaim, which pods mount read-only: pvc://CLAIM/PATH. Fill it through the pod below, with
# `kubectl cp FILE digits-filler:/models/`. If a new volume belongs to root and the platform assigns no group, add `fsGroup: 65532` to
# the pod's securityContext. ReadWriteOnce limits the ensemble to one node; several need ReadWriteMany or ReadOnlyMany.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: digits
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 1Gi}
---
apiVersion: v1
kind: Pod
metadata:
  name: digits-filler
spec:
  automountServiceAccountToken: false
  terminationGracePeriodSeconds: 1 # `sleep` does not hear that it is to end
  securityContext:
    runAsNonRoot: true
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: shell
      image: localhost/ensemble-runtime:0.11.0-onnx
      command: [sleep, "3600"]
      securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
      volumeMounts:
        - {name: models, mountPath: /models}
  volumes:
    - name: models
      persistentVolumeClaim: {claimName: digits}
