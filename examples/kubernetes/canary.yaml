# A canary for the ensemble of digits-cpu.yaml: a second ensemble that responds to the model name "digits", and routes
# that split the requests by weight. It requires the Gateway API CRDs and an existing Gateway named "public".
#
# 1. Apply this file, and wait: kubectl wait --for=condition=Ready ie/digits-canary
# 2. Shift the weights in both routes, e.g. to 90 and 10, and then to 0 and 100. The label `ensemble` tells the metrics
#    of the two apart.
# 3. To promote the canary, apply its change to "digits", and wait until that is UpToDate.
# 4. Restore the weights 100 and 0. Only then delete the canary, or its share of the requests fails.
#
# Give both ensembles the same inputs, outputs, TLS and API keys. A client may reach either with each request.
apiVersion: ensembles.dev/v1alpha1
kind: InferenceEnsemble
metadata:
  name: digits-canary
spec:
  serving:
    modelName: digits
  inputs:
    - {name: image, datatype: FP32, shape: [64]}
  outputs:
    - {name: probabilities, datatype: FP32, shape: [10]}
  members:
    - name: forest
      model: {uri: pvc://digits/forest.onnx, format: ONNX}
    - name: mlp
      model: {uri: pvc://digits/mlp.onnx, format: ONNX}
  combination:
    rule: SoftVote
  # A shift of the weights is faster than any autoscaler. Raise minReplicas before a large one.
  objective: {p99Ms: 250}
  autoscaling: {minReplicas: 1, maxDevices: 2}
  devices:
    kinds: [CPU]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata:
  name: digits
spec:
  parentRefs:
    - name: public
  hostnames: [digits.example.com]
  rules:
    - matches:
        - path: {type: PathPrefix, value: /v2/models/digits}
        - path: {type: Exact, value: "/v1/models/digits:predict"}
        - path: {type: Exact, value: "/v1/models/digits:explain"}
        - path: {type: Exact, value: /invocations}
      # Rate limits and OIDC belong here, before the split, so that they cover both ensembles. The Gateway API leaves
      # them to each implementation, and these two ways are untested:
      # - Traefik takes Middleware objects as filters, with `rateLimit`, and with `forwardAuth` to oauth2-proxy:
      #     filters:
      #       - {type: ExtensionRef, extensionRef: {group: traefik.io, kind: Middleware, name: rate-limit}}
      #       - {type: ExtensionRef, extensionRef: {group: traefik.io, kind: Middleware, name: oidc}}
      # - Envoy Gateway takes a BackendTrafficPolicy with `rateLimit`, and a SecurityPolicy with `oidc` or `jwt`, whose
      #   `targetRefs` name this route.
      # Protect the GRPCRoute too, and let a NetworkPolicy admit no client but the Gateway.
      backendRefs:
        - {name: digits, port: 8000, weight: 100}
        - {name: digits-canary, port: 8000, weight: 0}
---
apiVersion: gateway.networking.k8s.io/v1
kind: GRPCRoute
metadata:
  name: digits
spec:
  parentRefs:
    - name: public
  hostnames: [digits.grpc.example.com]
  rules:
    - matches:
        - method: {service: inference.GRPCInferenceService}
      backendRefs:
        - {name: digits, port: 8001, weight: 100}
        - {name: digits-canary, port: 8001, weight: 0}
