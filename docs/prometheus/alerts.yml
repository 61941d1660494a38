# Alert rules for `mesh up --http`, `mesh status --http` and the services' own endpoints.
# See ../guides/alerts.md.
groups:
  - name: mesh
    interval: 15s
    rules:
      - alert: MeshMetricsDown
        expr: up{job="mesh"} == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} serves no metrics; check that `mesh up` is running"

      - alert: MeshBrokerUnreachable
        expr: mesh_broker_up == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The bus cannot be inspected; `mesh status` gives the cause"

      # These two take the labels `kind`, `severity` and `object` from the metric.
      - alert: MeshCritical
        expr: mesh_status_warnings{severity="critical"} > 0
        for: 1m
        annotations:
          summary: "{{ $labels.object }}: {{ $labels.kind }}; `mesh status` gives the cause"

      - alert: MeshWarning
        expr: mesh_status_warnings{severity="warning"} > 0
        for: 5m
        annotations:
          summary: "{{ $labels.object }}: {{ $labels.kind }}; `mesh status` gives the cause"

      # RabbitMQ reports no ages, so this is the rule that finds a slow consumer there. With a URL, it
      # does not report the whole backlog either.
      - alert: MeshBacklogGrowing
        expr: |
          mesh_consumer_backlog > 100 and deriv(mesh_consumer_backlog[10m]) > 0
          or mesh_consumer_ready > 100 and deriv(mesh_consumer_ready[10m]) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.consumer }} is falling behind; check its log, or add replicas"

      # RabbitMQ reports no failures, so this rule uses the metrics of the services themselves. One bad
      # event fails at most eight times in four minutes.
      - alert: MeshHandlersFailing
        expr: |
          sum by (messaging_consumer_group_name) (
            increase(messaging_process_duration_count{messaging_consumer_group_name!="", error_type!=""}[4m])
          ) > 24
          unless sum by (messaging_consumer_group_name) (
            increase(messaging_process_duration_count{error_type=""}[4m])
          ) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.messaging_consumer_group_name }} fails every event; check its log"

      # A module that runs for a while between crashes never stays failed for long enough.
      - alert: MeshModuleRestarting
        expr: delta(mesh_node_restarts[15m]) >= 3
        labels: { severity: warning }
        annotations:
          summary: "A module on {{ $labels.node }} keeps restarting; see `mesh node list`"

      # A cutover may rest in `armed` and `switched` for as long as its operator likes.
      - alert: MeshCutoverStuck
        expr: mesh_cutover_phase{phase=~"arming|switching|finishing|rolling-back"} == 1
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "The cutover is still {{ $labels.phase }}; see `mesh cutover status`"
