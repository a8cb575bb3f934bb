# UNTESTED: this file follows the documentation of the KEDA HTTP add-on 0.16, and has never run.
#
# A request wakes the ensemble "digits", and the add-on's interceptor holds it until a replica is ready. Prepare the
# ensemble as keda-schedule.yaml describes. Before you apply the ScaledObject, route all clients to port 8080 of the
# Service keda-add-ons-http-interceptor-proxy: KEDA does not see requests that go to the ensemble's own Service.
# The timeouts of the clients and of the interceptor must cover a cold start, and NetworkPolicies must admit the
# interceptor.
apiVersion: http.keda.sh/v1beta1
kind: InterceptorRoute
metadata:
  name: digits
spec:
  # gRPC needs a second route, with port 8001 and its own host name, and a second trigger below.
  target: {service: digits, port: 8000}
  rules:
    - hosts: [digits.example.com]
      paths:
        - value: /v2/models
        - value: /v1/models
        - value: /invocations
  scalingMetric:
    # The value is required, but has no effect with a maximum of one replica.
    concurrency: {targetValue: 100}
---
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
  maxReplicaCount: 1
  # Seconds without a request until the replicas stop.
  cooldownPeriod: 900
  triggers:
    - type: external-push
      metadata:
        scalerAddress: keda-add-ons-http-external-scaler.keda:9090
        interceptorRoute: digits
