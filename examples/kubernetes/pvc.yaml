# Models on a PersistentVolumeClaim, mounted read-only into the pods: pvc://CLAIM/PATH. Any pod that mounts it can fill it; the
# quick start in docs/how-to/install.md does it with this one, by kubectl cp. The runtime's image is on the nodes already, and is not
# root; who it is else is left to the platform. Where a new disk is root's and nothing gives the pod a group, as OpenShift does,
# add `fsGroup: 65532` to its securityContext.
# ReadWriteOnce is enough for pods of one node; ensembles on several nodes need ReadWriteMany or ReadOnlyMany.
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
      image: localhost/ensemble-runtime:0.1.0-onnx
      command: [sleep, "3600"]
      securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
      volumeMounts:
        - {name: models, mountPath: /models}
  volumes:
    - name: models
      persistentVolumeClaim: {claimName: digits}
