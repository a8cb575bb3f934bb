# A HorizontalPodAutoscaler that scales spec.replicas on the runtime's metrics. It needs an adapter for the custom metrics API,
# e.g. prometheus-adapter with this rule:
#   - seriesQuery: ensemble_inference_pending_request_count{namespace!="",pod!=""}
#     resources: {overrides: {namespace: {resource: namespace}, pod: {resource: pod}}}
#     metricsQuery: avg_over_time(<<.Series>>{<<.LabelMatchers>>}[1m])
# It is an alternative to spec.autoscaling. Omit both that and spec.replicas from the ensemble's manifest.
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: digits
spec:
  scaleTargetRef:
    apiVersion: ensembles.dev/v1alpha1
    kind: InferenceEnsemble
    name: digits
  minReplicas: 1
  maxReplicas: 4
  metrics:
    - type: Pods
      pods:
        metric: {name: ensemble_inference_pending_request_count}
        # In-flight requests per replica. About twice the number that its workers process at once keeps the queue short.
        target: {type: AverageValue, averageValue: "16"}
  behavior:
    # A new replica must load its models first, so scale in small steps and scale down slowly.
    scaleUp: {stabilizationWindowSeconds: 30, policies: [{type: Pods, value: 1, periodSeconds: 60}]}
    scaleDown: {stabilizationWindowSeconds: 600}
