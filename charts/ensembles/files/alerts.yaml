# Checked by promtool. docs/reference/metrics.md describes the remedies.
groups:
  - name: ensembles
    rules:
      - alert: EnsembleNotReady
        # The operator's series covers ensembles without a pod to scrape.
        expr: >-
          max by (namespace, ensemble) (ensemble_ready) == 0
          or max by (namespace, ensemble) (ensembles_operator_ensemble_ready and ensembles_operator_ensemble_desired_replicas > 0) == 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: Ensemble {{ $labels.namespace }}/{{ $labels.ensemble }} has no ready replica.
          description: It cannot serve requests. Its conditions in `kubectl describe ie` give the reason.
      - alert: EnsembleReplicasMissing
        expr: >-
          max by (namespace, ensemble) (ensembles_operator_ensemble_desired_replicas)
          > max by (namespace, ensemble) (ensembles_operator_ensemble_ready_replicas > 0)
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: Ensemble {{ $labels.namespace }}/{{ $labels.ensemble }} has fewer ready replicas than desired.
          description: Its Degraded and Planned conditions give the reason.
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
          summary: More than 1% of the requests to {{ $labels.namespace }}/{{ $labels.ensemble }} fail.
          description: The reason label of ensemble_inference_request_failure_total distinguishes member failures from timeouts.
      - alert: EnsembleOverloaded
        expr: >-
          sum by (namespace, ensemble) (rate(ensemble_inference_request_failure_total{reason="rejected"}[5m])) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Ensemble {{ $labels.namespace }}/{{ $labels.ensemble }} is rejecting requests.
          description: Its queue is full. Add devices or replicas, or reduce the load on its bottleneck.
      - alert: EnsembleAnswersPartial
        expr: >-
          sum by (namespace, ensemble) (rate(ensemble_inference_request_partial_total[15m]))
          > 0.05 * sum by (namespace, ensemble) (rate(ensemble_inference_request_success_total[15m]))
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: More than 5% of the responses of {{ $labels.namespace }}/{{ $labels.ensemble }} lack members.
          description: The member label of ensemble_inference_member_missing_total names them.
      - alert: EnsembleMemberRestarting
        expr: sum by (namespace, ensemble, member) (increase(ensemble_cell_restarts_total[15m])) > 3
        labels:
          severity: warning
        annotations:
          summary: Member {{ $labels.member }} of {{ $labels.namespace }}/{{ $labels.ensemble }} keeps crashing.
          description: Its workers were restarted {{ $value | humanize }} times in 15 minutes. Check the pod's log.
      - alert: EnsembleEngineDemoted
        expr: max by (namespace, ensemble, member, engine) (ensemble_cell_engine_demoted) > 0
        labels:
          severity: warning
        annotations:
          summary: Engine {{ $labels.engine }} of member {{ $labels.member }} in {{ $labels.namespace }}/{{ $labels.ensemble }} was demoted.
          description: It failed or returned wrong results, so a slower engine or the reference model serves. Check the pod's log.
  - name: ensemble-operator
    rules:
      - alert: EnsembleOperatorAbsent
        expr: absent(ensembles_operator_last_cycle_timestamp_seconds)
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The ensemble operator is down.
          description: Running pods keep serving, but changes are not applied, lost pods are not replaced, and drains may block.
      - alert: EnsembleOperatorStuck
        # A cycle runs at least every settings.resyncSeconds, by default 10 minutes. A standby runs none.
        expr: time() - max by (namespace, job) (ensembles_operator_last_cycle_timestamp_seconds) > 1800
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The ensemble operator has not finished a cycle for {{ $value | humanizeDuration }}.
          description: Check the leader's log.
      - alert: EnsembleOperatorFailing
        expr: sum by (namespace, what) (increase(ensembles_operator_reconcile_errors_total[15m])) > 5
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: The ensemble operator keeps failing at {{ $labels.what }}.
          description: Check the leader's log.
      - alert: EnsembleOperatorForbidden
        expr: sum by (namespace, verb, kind) (increase(ensembles_operator_api_requests_total{status="403"}[15m])) > 0
        labels:
          severity: warning
        annotations:
          summary: The ensemble operator is forbidden to {{ $labels.verb }} {{ $labels.kind }}.
          description: Check its RBAC permissions against the chart, and the namespace's quotas and admission policies.
      - alert: EnsembleEvictionWebhookFailing
        expr: max by (namespace, reason) (ensembles_operator_eviction_webhook_failing) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The eviction webhook of the ensemble operator does not work: {{ $labels.reason }}."
          description: A node drain may leave ensembles without a replica. The leader's log has the cause and the remedy.
      - alert: EnsembleCRDsOutdated
        expr: max by (namespace) (ensembles_operator_crd_missing_fields) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The CRDs are older than the ensemble operator.
          description: The API server drops {{ $value }} fields that the operator supports. Its log lists them.
      - alert: EnsembleWaiting
        expr: max by (namespace, ensemble) (ensembles_operator_ensemble_waiting) > 0
        for: 30m
        labels:
          severity: info
        annotations:
          summary: Ensemble {{ $labels.namespace }}/{{ $labels.ensemble }} is waiting for devices.
          description: Its Planned condition gives the reason.
      - alert: EnsemblePodsOrphaned
        expr: max by (namespace) (ensembles_operator_orphaned_pods) > 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} pods hold devices for an ensemble that does not exist."
          description: Apply the ensemble again to adopt them, or delete them.
