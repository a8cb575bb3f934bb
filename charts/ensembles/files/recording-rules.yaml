# Use and cost of each ensemble. With `transforms`, read "items" for "rows".
# `max` removes the duplicates that a change of the leader leaves for a moment.
groups:
  - name: ensemble-usage
    rules:
      # The GPUs held, times the unused fraction of their planned capacity. It is absent while the load is unknown,
      # as it is until a replica is ready.
      - record: ensemble_type:idle_gpus:max
        expr: >-
          max by (namespace, ensemble, type) (
            ensembles_operator_ensemble_devices{kind="GPU"}
            * clamp_min(1 - ensembles_operator_ensemble_observed_rate / ensembles_operator_ensemble_capacity, 0)
          )
      # One sample for each minute, so that the time at zero replicas counts as 0 and not as a gap in an average.
      - record: ensemble_type:idle_gpu_hours:sum1h
        expr: sum_over_time(ensemble_type:idle_gpus:max[1h:1m]) / 60
      # The cost of the last hour, with start-ups and idle time, divided by its rows. The scrape interval cancels out.
      # It is absent without rows, or if a device type of the ensemble has no price.
      - record: ensemble:cost_per_million_rows:ratio1h
        expr: >-
          1e6 / 3600
          * sum by (namespace, ensemble) (sum_over_time(ensembles_operator_ensemble_hourly_price[1h]))
          / (sum by (namespace, ensemble) (sum_over_time(ensembles_operator_ensemble_observed_rate[1h])) > 0)
          unless on (namespace, ensemble) (
            count_over_time(ensembles_operator_ensemble_devices[1h])
            unless count_over_time(ensembles_operator_ensemble_hourly_price[1h])
          )
