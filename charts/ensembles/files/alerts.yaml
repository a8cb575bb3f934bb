# Checked by promtool; see docs/reference/metrics.md for what to do.
groups:
  - name: ensembles
    rules:
      - alert: EnsembleNotReady
        expr: max by (namespace, ensemble) (ensemble_ready) == 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: Ensemble {{ $labels.namespace }}/{{ $labels.ensemble }} answers no request.
          description: None of its copies has had a worker ready for every member for 5 minutes.
      - alert: EnsembleFailing
        expr: >-
          sum by (namespace, ensemble)
          (rate(ensemble_inference_request_failure_total{reason=~"member_failed|timed_out|internal"}[5m]))
          > 0.01 * sum by (namespace, ensemble)
          (rate(ensemble_inference_request_success_total[5m]) + sum without (reason) (rate(ensemble_inference_request_failure_total[5m])))
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: More than 1 % of the requests to {{ $labels.namespace }}/{{ $labels.ensemble }} fail.
          description: The label reason of ensemble_inference_request_failure_total tells members' failures from time-outs.
      - alert: EnsembleOverloaded
        expr: >-
          sum by (namespace, ensemble) (rate(ensemble_inference_request_failure_total{reason="rejected"}[5m])) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Ensemble {{ $labels.namespace }}/{{ $labels.ensemble }} turns requests away.
          description: Its queue is full. Give it more devices or copies, or a bottleneck with less to do.
      - alert: EnsembleAnswersPartial
        expr: >-
          sum by (namespace, ensemble) (rate(ensemble_inference_request_partial_total[15m]))
          > 0.05 * sum by (namespace, ensemble) (rate(ensemble_inference_request_success_total[15m]))
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: More than 5 % of the answers of {{ $labels.namespace }}/{{ $labels.ensemble }} lack members.
          description: The label member of ensemble_inference_member_missing_total names them.
      - alert: EnsembleMemberRestarting
        expr: sum by (namespace, ensemble, member) (increase(ensemble_cell_restarts_total[15m])) > 3
        labels:
          severity: warning
        annotations:
          summary: Member {{ $labels.member }} of {{ $labels.namespace }}/{{ $labels.ensemble }} keeps dying.
          description: Its workers were restarted {{ $value | humanize }} times in 15 minutes; their logs say why.
  - name: ensemble-operator
    rules:
      - alert: EnsembleOperatorAbsent
        expr: absent(ensembles_operator_last_cycle_timestamp_seconds)
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: There is no ensemble operator.
          description: What serves goes on serving; changes, lost nodes and lost pods are not looked after.
      - alert: EnsembleOperatorStuck
        # The longest possible settings.resyncSeconds is a day; the default is 10 minutes.
        expr: time() - ensembles_operator_last_cycle_timestamp_seconds > 1800
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The ensemble operator has not finished a cycle for {{ $value | humanizeDuration }}.
          description: Its log says what it waits for.
      - alert: EnsembleOperatorFailing
        expr: sum by (namespace, what) (increase(ensembles_operator_reconcile_errors_total[15m])) > 5
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: The ensemble operator keeps failing at {{ $labels.what }}.
          description: Its log has the errors.
      - alert: EnsembleOperatorForbidden
        expr: sum by (namespace, verb, kind) (increase(ensembles_operator_api_requests_total{status="403"}[15m])) > 0
        labels:
          severity: warning
        annotations:
          summary: The ensemble operator may not {{ $labels.verb }} {{ $labels.kind }}.
          description: Its role is not that of the chart's version; upgrade the chart, or restore its rbac.
      - alert: EnsembleCRDsOutdated
        expr: max by (namespace) (ensembles_operator_crd_missing_fields) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The CRDs are older than the ensemble operator.
          description: The API server drops {{ $value }} fields that the operator knows; its log names them.
      - alert: EnsembleWaiting
        expr: max by (namespace) (ensembles_operator_ensembles{condition="Planned",status="False"}) > 0
        for: 30m
        labels:
          severity: info
        annotations:
          summary: "{{ $value }} ensembles wait for devices."
          description: kubectl get ie -A -o wide says for what.
