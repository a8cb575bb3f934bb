"""Gateway telemetry: request counters, Prometheus metrics, tracing and recent errors."""
