# Routes one ensemble's inference and metadata endpoints through the cluster's default ingress controller, which terminates TLS.
# Other paths, such as /metrics, stay internal. Raise the controller's body size limit to the ensemble's serving.maxBodyMib.
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: digits
spec:
  tls:
    - {hosts: [digits.example.com], secretName: digits-tls}
  rules:
    - host: digits.example.com
      http:
        paths:
          - path: /v2/models/digits
            pathType: Prefix
            backend:
              service: {name: digits, port: {name: http}}
          # This covers digits:predict and digits:explain. Some ingress controllers reject a colon in a path.
          - path: /v1/models
            pathType: Prefix
            backend:
              service: {name: digits, port: {name: http}}
          - path: /invocations
            pathType: Exact
            backend:
              service: {name: digits, port: {name: http}}
