"""Gateway telemetry: request counters, Prometheus metrics, tracing and the prediction log."""
