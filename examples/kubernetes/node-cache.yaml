# A model cache that the pods of one node share, without a hostPath volume in any pod. Use one per namespace, because any writer
# can fill a cache. First create the folder on every node, e.g. with cloud-init:
#   install -d -o 65532 -g 65532 -m 0770 /var/lib/ensembles/models/default
# Then install the chart with modelCache.claimName=models and a size limit in modelCache.maxMib.
apiVersion: v1
kind: PersistentVolume
metadata:
  name: ensembles-models-default
spec:
  capacity: {storage: 100Gi}
  accessModes: [ReadWriteMany]
  persistentVolumeReclaimPolicy: Retain
  storageClassName: ""
  hostPath: {path: /var/lib/ensembles/models/default, type: Directory}
  claimRef: {namespace: default, name: models}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: models
  namespace: default
spec:
  accessModes: [ReadWriteMany]
  storageClassName: ""
  volumeName: ensembles-models-default
  resources:
    requests: {storage: 100Gi}
