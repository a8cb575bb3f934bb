# Routes HTTP and gRPC to one ensemble through an existing Gateway named "public". Requires the Gateway API CRDs.
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata:
  name: digits
spec:
  parentRefs:
    - name: public
  # MLflow's /invocations does not contain the ensemble's name, so each ensemble needs its own host name.
  hostnames: [digits.example.com]
  rules:
    - matches:
        - path: {type: PathPrefix, value: /v2/models/digits}
        - path: {type: Exact, value: "/v1/models/digits:predict"}
        - path: {type: Exact, value: "/v1/models/digits:explain"}
        - path: {type: Exact, value: /invocations}
      backendRefs:
        - {name: digits, port: 8000}
---
apiVersion: gateway.networking.k8s.io/v1
kind: GRPCRoute
metadata:
  name: digits
spec:
  parentRefs:
    - name: public
  # gRPC methods do not contain the ensemble's name, so each ensemble needs its own host name.
  hostnames: [digits.grpc.example.com]
  rules:
    - matches:
        - method: {service: inference.GRPCInferenceService}
      backendRefs:
        - {name: digits, port: 8001}
