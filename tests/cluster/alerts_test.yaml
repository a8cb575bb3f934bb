# Unit tests of the alerts, which promtool runs on the rendered rules.
rule_files: [rules.yaml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - {series: 'ensemble_ready{namespace="a", ensemble="dead", pod="x"}', values: "0x20"}
      - {series: 'ensemble_ready{namespace="a", ensemble="alive", pod="x"}', values: "0x20"}
      - {series: 'ensemble_ready{namespace="a", ensemble="alive", pod="y"}', values: "1x20"}
      - {series: 'ensemble_inference_request_success_total{namespace="a", ensemble="dead"}', values: "0+600x20"}
      - {series: 'ensemble_inference_request_failure_total{namespace="a", ensemble="dead", reason="member_failed"}', values: "0+60x20"}
      - {series: 'ensemble_inference_request_success_total{namespace="a", ensemble="alive"}', values: "0+600x20"}
      - {series: 'ensemble_inference_request_failure_total{namespace="a", ensemble="alive", reason="invalid"}', values: "0+600x20"}
      - {series: 'ensembles_operator_last_cycle_timestamp_seconds{namespace="ops"}', values: "0x60"}
    alert_rule_test:
      - eval_time: 15m
        alertname: EnsembleNotReady
        exp_alerts:
          - exp_labels: {severity: critical, namespace: a, ensemble: dead}
            exp_annotations:
              summary: Ensemble a/dead has no ready replica.
              description: It cannot serve requests. Its conditions in `kubectl describe ie` give the reason.
      - eval_time: 15m
        alertname: EnsembleFailing
        exp_alerts:
          - exp_labels: {severity: critical, namespace: a, ensemble: dead}
            exp_annotations:
              summary: More than 1% of the requests to a/dead fail.
              description: The reason label of ensemble_inference_request_failure_total distinguishes member failures from timeouts.
      - {eval_time: 15m, alertname: EnsembleOperatorAbsent, exp_alerts: []}
      - {eval_time: 15m, alertname: EnsembleOperatorStuck, exp_alerts: []}
  - interval: 1m
    input_series:
      - {series: 'ensembles_operator_api_requests_total{namespace="ops", verb="list", kind="Node", status="403"}', values: "0+1x20"}
    alert_rule_test:
      - eval_time: 15m
        alertname: EnsembleOperatorForbidden
        exp_alerts:
          - exp_labels: {severity: warning, namespace: ops, verb: list, kind: Node}
            exp_annotations:
              summary: The ensemble operator is forbidden to list Node.
              description: Check its RBAC permissions against the chart, and the namespace's quotas and admission policies.
      - eval_time: 15m
        alertname: EnsembleOperatorAbsent
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: The ensemble operator is down.
              description: Running pods keep serving, but changes are not applied, lost pods are not replaced, and drains may block.
  # An ensemble without pods, a suspended one, a degraded one, and an operator with a standby.
  - interval: 1m
    input_series:
      - {series: 'ensembles_operator_ensemble_ready{namespace="a", ensemble="podless"}', values: "0x60"}
      - {series: 'ensembles_operator_ensemble_desired_replicas{namespace="a", ensemble="podless"}', values: "1x60"}
      - {series: 'ensembles_operator_ensemble_ready_replicas{namespace="a", ensemble="podless"}', values: "0x60"}
      - {series: 'ensembles_operator_ensemble_ready{namespace="a", ensemble="suspended"}', values: "0x60"}
      - {series: 'ensembles_operator_ensemble_desired_replicas{namespace="a", ensemble="suspended"}', values: "0x60"}
      - {series: 'ensembles_operator_ensemble_ready{namespace="a", ensemble="half"}', values: "1x60"}
      - {series: 'ensembles_operator_ensemble_desired_replicas{namespace="a", ensemble="half"}', values: "2x60"}
      - {series: 'ensembles_operator_ensemble_ready_replicas{namespace="a", ensemble="half"}', values: "1x60"}
      - {series: 'ensembles_operator_last_cycle_timestamp_seconds{namespace="ops", pod="leader"}', values: "0+60x60"}
      - {series: 'ensembles_operator_last_cycle_timestamp_seconds{namespace="ops", pod="standby"}', values: "0x60"}
    alert_rule_test:
      - eval_time: 10m
        alertname: EnsembleNotReady
        exp_alerts:
          - exp_labels: {severity: critical, namespace: a, ensemble: podless}
            exp_annotations:
              summary: Ensemble a/podless has no ready replica.
              description: It cannot serve requests. Its conditions in `kubectl describe ie` give the reason.
      - eval_time: 40m
        alertname: EnsembleReplicasMissing
        exp_alerts:
          - exp_labels: {severity: warning, namespace: a, ensemble: half}
            exp_annotations:
              summary: Ensemble a/half has fewer ready replicas than desired.
              description: Its Degraded and Planned conditions give the reason.
      - {eval_time: 55m, alertname: EnsembleOperatorStuck, exp_alerts: []}
  # One of two replicas demotes an engine after five minutes.
  - interval: 1m
    input_series:
      - {series: 'ensemble_cell_engine{namespace="a", ensemble="e", pod="x", member="m", engine="onnx.stream.cuda-graph"}', values: "1x10"}
      - {series: 'ensemble_cell_engine_demoted{namespace="a", ensemble="e", pod="y", member="m", engine="onnx.stream.cuda-graph"}', values: "_x5 1x5"}
    alert_rule_test:
      - {eval_time: 4m, alertname: EnsembleEngineDemoted, exp_alerts: []}
      - eval_time: 6m
        alertname: EnsembleEngineDemoted
        exp_alerts:
          - exp_labels: {severity: warning, namespace: a, ensemble: e, member: m, engine: onnx.stream.cuda-graph}
            exp_annotations:
              summary: Engine onnx.stream.cuda-graph of member m in a/e was demoted.
              description: It failed or returned wrong results, so a slower engine or the reference model serves. Check the pod's log.
  # An ensemble that is scaled to zero after ten minutes. Its pod stops reporting.
  - interval: 1m
    input_series:
      - {series: 'ensemble_ready{namespace="a", ensemble="asleep", pod="x"}', values: "1x9 0 stale"}
      - {series: 'ensembles_operator_ensemble_ready{namespace="a", ensemble="asleep"}', values: "1x9 0x50"}
      - {series: 'ensembles_operator_ensemble_ready_replicas{namespace="a", ensemble="asleep"}', values: "1x9 0x50"}
      - {series: 'ensembles_operator_ensemble_desired_replicas{namespace="a", ensemble="asleep"}', values: "1x9 0x50"}
    alert_rule_test:
      - {eval_time: 16m, alertname: EnsembleNotReady, exp_alerts: []}
      - {eval_time: 55m, alertname: EnsembleNotReady, exp_alerts: []}
      - {eval_time: 55m, alertname: EnsembleReplicasMissing, exp_alerts: []}
  - interval: 1m
    input_series:
      - {series: 'ensembles_operator_eviction_webhook_failing{namespace="ops", reason="Unreachable"}', values: "1x20"}
      - {series: 'ensembles_operator_eviction_webhook_failing{namespace="ops", reason="CannotListen"}', values: "0x20"}
    alert_rule_test:
      - eval_time: 15m
        alertname: EnsembleEvictionWebhookFailing
        exp_alerts:
          - exp_labels: {severity: warning, namespace: ops, reason: Unreachable}
            exp_annotations:
              summary: "The eviction webhook of the ensemble operator does not work: Unreachable."
              description: A node drain may leave ensembles without a replica. The leader's log has the cause and the remedy.
  # Recording rules. For half an hour, "day" serves at a quarter of the capacity of two GPUs that cost 3.6 an hour, and
  # then it is at zero. "mixed" is overloaded, and also has a device without a price. "unused" serves no row.
  - interval: 1m
    input_series:
      - {series: 'ensembles_operator_ensemble_devices{namespace="a", ensemble="day", type="T4", kind="GPU"}', values: "_x10 2x29 stale"}
      - {series: 'ensembles_operator_ensemble_hourly_price{namespace="a", ensemble="day", type="T4", kind="GPU"}', values: "_x10 3.6x29 stale"}
      - {series: 'ensembles_operator_ensemble_capacity{namespace="a", ensemble="day", type="T4", kind="GPU"}', values: "_x10 2000x29 stale"}
      - {series: 'ensembles_operator_ensemble_observed_rate{namespace="a", ensemble="day", type="T4", kind="GPU"}', values: "_x10 500x29 stale"}
      - {series: 'ensembles_operator_ensemble_devices{namespace="a", ensemble="mixed", type="T4", kind="GPU"}', values: "1x60"}
      - {series: 'ensembles_operator_ensemble_hourly_price{namespace="a", ensemble="mixed", type="T4", kind="GPU"}', values: "1x60"}
      - {series: 'ensembles_operator_ensemble_capacity{namespace="a", ensemble="mixed", type="T4", kind="GPU"}', values: "100x60"}
      - {series: 'ensembles_operator_ensemble_observed_rate{namespace="a", ensemble="mixed", type="T4", kind="GPU"}', values: "110x60"}
      - {series: 'ensembles_operator_ensemble_devices{namespace="a", ensemble="mixed", type="cpu-1", kind="CPU"}', values: "1x60"}
      - {series: 'ensembles_operator_ensemble_devices{namespace="a", ensemble="unused", type="cpu-1", kind="CPU"}', values: "1x60"}
      - {series: 'ensembles_operator_ensemble_hourly_price{namespace="a", ensemble="unused", type="cpu-1", kind="CPU"}', values: "1x60"}
      - {series: 'ensembles_operator_ensemble_capacity{namespace="a", ensemble="unused", type="cpu-1", kind="CPU"}', values: "100x60"}
      - {series: 'ensembles_operator_ensemble_observed_rate{namespace="a", ensemble="unused", type="cpu-1", kind="CPU"}', values: "0x60"}
    promql_expr_test:
      - eval_time: 60m
        expr: ensemble_type:idle_gpu_hours:sum1h
        exp_samples:
          - {labels: 'ensemble_type:idle_gpu_hours:sum1h{namespace="a", ensemble="day", type="T4"}', value: 0.75}
          - {labels: 'ensemble_type:idle_gpu_hours:sum1h{namespace="a", ensemble="mixed", type="T4"}', value: 0}
      - eval_time: 60m
        expr: round(ensemble:cost_per_million_rows:ratio1h, 0.001)
        exp_samples:
          - {labels: '{namespace="a", ensemble="day"}', value: 2}
