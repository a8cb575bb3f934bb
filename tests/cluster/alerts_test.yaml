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
