# Alert rules for `mesh up --http` and `mesh status --http`. See ../guides/alerts.md.
groups:
  - name: mesh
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

      # The backlog is a condition, because a stopped module with nothing to do harms nobody.
      - alert: MeshConsumerDead
        expr: mesh_consumer_backlog > 0 and mesh_consumer_subscribed == 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.consumer }} has a backlog and no subscriber; check its module"

      - alert: MeshBacklogOld
        expr: mesh_consumer_oldest_event_age_seconds > 900 and mesh_consumer_subscribed == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.consumer }} has an event older than 15 minutes; check its log"

      # RabbitMQ reports no ages, so this is the rule that finds a slow consumer there.
      - alert: MeshBacklogGrowing
        expr: mesh_consumer_backlog > 100 and deriv(mesh_consumer_backlog[10m]) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.consumer }} is falling behind; check its log, or add replicas"

      # RabbitMQ reports only the total.
      - alert: MeshDeadLetters
        expr: >
          mesh_consumer_dead_letters > 0
          or (mesh_dead_letters > 0 unless ignoring (consumer) mesh_consumer_dead_letters > 0)
        labels: { severity: warning }
        annotations:
          summary: "There are dead letters; see `mesh dlq groups`"

      - alert: MeshStreamNearlyFull
        expr: mesh_stream_usage_ratio >= 0.8
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.stream }} is nearly full, and will then reject publishers"

      - alert: MeshNodeQuiet
        expr: mesh_node_state{state="quiet"} == 1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.node }} sends no heartbeats; check its host"

      - alert: MeshNodeFailed
        expr: mesh_node_state{state="failed"} == 1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.node }} has failed; `mesh status` gives the cause"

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

      # Covers the rest, such as a cluster member that is down or RabbitMQ's memory alarm.
      - alert: MeshUnhealthy
        expr: mesh_status_warnings > 0
        for: 15m
        labels: { severity: info }
        annotations:
          summary: "`mesh status` has warnings"
