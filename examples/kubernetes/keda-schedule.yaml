# KEDA runs the ensemble "digits" during working hours, and scales it to zero otherwise. In the ensemble's manifest:
# - Omit `replicas`, or each apply overrides KEDA.
# - With `autoscaling`, set `autoscaling.scaleToZero: true`. KEDA then only stops and wakes the ensemble, and the
#   built-in autoscaler chooses its size.
# Requests fail while it is at zero. keda-http.yaml holds them instead.
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: digits
spec:
  scaleTargetRef:
    apiVersion: ensembles.dev/v1alpha1
    kind: InferenceEnsemble
    name: digits
  minReplicaCount: 0
  # With a higher maximum, KEDA's HorizontalPodAutoscaler would compete with the built-in autoscaler.
  maxReplicaCount: 1
  # Seconds from the end of the schedule until the replicas stop.
  cooldownPeriod: 300
  triggers:
    - type: cron
      metadata:
        timezone: Europe/Paris
        start: 30 7 * * 1-5 # early enough for a new node and the download of the models
        end: 0 19 * * 1-5
        desiredReplicas: "1"
