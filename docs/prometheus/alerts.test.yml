# Run with `promtool test rules alerts.test.yml`. Samples are one minute apart.
rule_files: [alerts.yml]
tests:
  - name: an exporter is down
    interval: 1m
    input_series:
      - { series: 'up{job="mesh",instance="a"}', values: 1 0+0x40 }
      - { series: 'up{job="other",instance="b"}', values: 0+0x40 }
    alert_rule_test:
      - { alertname: MeshMetricsDown, eval_time: 2m }
      - alertname: MeshMetricsDown
        eval_time: 3m
        exp_alerts:
          - exp_labels: { job: mesh, instance: a, severity: critical }
            exp_annotations: { summary: "a serves no metrics; check that `mesh up` is running" }

  - name: the broker is unreachable
    interval: 1m
    input_series:
      - { series: 'mesh_broker_up', values: 1 0 1 0+0x40 }
    alert_rule_test:
      - { alertname: MeshBrokerUnreachable, eval_time: 3m }
      - alertname: MeshBrokerUnreachable
        eval_time: 4m
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations: { summary: "The bus cannot be inspected; `mesh status` gives the cause" }

  - name: only a consumer with a backlog and no subscriber is dead
    interval: 1m
    input_series:
      - { series: 'mesh_consumer_backlog{consumer="dead"}', values: 3+0x40 }
      - { series: 'mesh_consumer_subscribed{consumer="dead"}', values: 0+0x40 }
      - { series: 'mesh_consumer_backlog{consumer="idle"}', values: 0+0x40 }
      - { series: 'mesh_consumer_subscribed{consumer="idle"}', values: 0+0x40 }
      - { series: 'mesh_consumer_backlog{consumer="busy"}', values: 3+0x40 }
      - { series: 'mesh_consumer_subscribed{consumer="busy"}', values: 1+0x40 }
    alert_rule_test:
      - { alertname: MeshConsumerDead, eval_time: 4m }
      - alertname: MeshConsumerDead
        eval_time: 5m
        exp_alerts:
          - exp_labels: { consumer: dead, severity: critical }
            exp_annotations: { summary: "dead has a backlog and no subscriber; check its module" }

  - name: an event grows old
    interval: 1m
    input_series:
      - { series: 'mesh_consumer_oldest_event_age_seconds{consumer="hung"}', values: 0+60x40 }
      - { series: 'mesh_consumer_subscribed{consumer="hung"}', values: 1+0x40 }
    alert_rule_test:
      - { alertname: MeshBacklogOld, eval_time: 20m }
      - alertname: MeshBacklogOld
        eval_time: 21m
        exp_alerts:
          - exp_labels: { consumer: hung, severity: warning }
            exp_annotations: { summary: "hung has an event older than 15 minutes; check its log" }

  - name: a backlog grows, and another drains
    interval: 1m
    input_series:
      - { series: 'mesh_consumer_backlog{consumer="slow"}', values: 0+200x40 }
      - { series: 'mesh_consumer_backlog{consumer="draining"}', values: 9000-200x40 }
    alert_rule_test:
      - { alertname: MeshBacklogGrowing, eval_time: 15m }
      - alertname: MeshBacklogGrowing
        eval_time: 16m
        exp_alerts:
          - exp_labels: { consumer: slow, severity: warning }
            exp_annotations: { summary: "slow is falling behind; check its log, or add replicas" }

  - name: dead letters alert once, by consumer if that is known
    interval: 1m
    input_series:
      - { series: 'mesh_dead_letters{instance="nats"}', values: 0 2 }
      - { series: 'mesh_consumer_dead_letters{instance="nats",consumer="a"}', values: 0 2 }
      - { series: 'mesh_consumer_dead_letters{instance="nats",consumer="b"}', values: 0 0 }
      - { series: 'mesh_dead_letters{instance="rabbitmq"}', values: 0 2 }
    alert_rule_test:
      - { alertname: MeshDeadLetters, eval_time: 0m }
      - alertname: MeshDeadLetters
        eval_time: 1m
        exp_alerts:
          - exp_labels: { instance: nats, consumer: a, severity: warning }
            exp_annotations: { summary: "There are dead letters; see `mesh dlq groups`" }
          - exp_labels: { instance: rabbitmq, severity: warning }
            exp_annotations: { summary: "There are dead letters; see `mesh dlq groups`" }

  - name: a stream fills up
    interval: 1m
    input_series:
      - { series: 'mesh_stream_usage_ratio{stream="EVENTS"}', values: 0.79 0.79 0.8 0.9 }
    alert_rule_test:
      - { alertname: MeshStreamNearlyFull, eval_time: 2m }
      - alertname: MeshStreamNearlyFull
        eval_time: 3m
        exp_alerts:
          - exp_labels: { stream: EVENTS, severity: critical }
            exp_annotations: { summary: "EVENTS is nearly full, and will then reject publishers" }

  - name: a node is quiet
    interval: 1m
    input_series:
      - { series: 'mesh_node_state{node="n1",state="quiet"}', values: 1+0x40 }
      - { series: 'mesh_node_state{node="n2",state="complete"}', values: 1+0x40 }
    alert_rule_test:
      - { alertname: MeshNodeQuiet, eval_time: 1m }
      - alertname: MeshNodeQuiet
        eval_time: 2m
        exp_alerts:
          - exp_labels: { node: n1, state: quiet, severity: warning }
            exp_annotations: { summary: "n1 sends no heartbeats; check its host" }

  - name: a node has failed
    interval: 1m
    input_series:
      - { series: 'mesh_node_state{node="n1",state="failed"}', values: 1+0x40 }
      - { series: 'mesh_node_state{node="n2",state="pending"}', values: 1+0x40 }
    alert_rule_test:
      - { alertname: MeshNodeFailed, eval_time: 1m }
      - alertname: MeshNodeFailed
        eval_time: 2m
        exp_alerts:
          - exp_labels: { node: n1, state: failed, severity: warning }
            exp_annotations: { summary: "n1 has failed; `mesh status` gives the cause" }

  - name: one module crashes every minute, and another has crashed once
    interval: 1m
    input_series:
      - { series: 'mesh_node_restarts{node="n1"}', values: 0+1x40 }
      - { series: 'mesh_node_restarts{node="n2"}', values: 0+0x10 1+0x30 }
    alert_rule_test:
      - alertname: MeshModuleRestarting
        eval_time: 15m
        exp_alerts:
          - exp_labels: { node: n1, severity: warning }
            exp_annotations: { summary: "A module on n1 keeps restarting; see `mesh node list`" }

  - name: one cutover is stuck, and another rests
    interval: 1m
    input_series:
      - { series: 'mesh_cutover_phase{phase="switching"}', values: 1+0x40 }
      - { series: 'mesh_cutover_phase{phase="switched"}', values: 1+0x40 }
    alert_rule_test:
      - { alertname: MeshCutoverStuck, eval_time: 29m }
      - alertname: MeshCutoverStuck
        eval_time: 30m
        exp_alerts:
          - exp_labels: { phase: switching, severity: warning }
            exp_annotations: { summary: "The cutover is still switching; see `mesh cutover status`" }

  - name: a warning lasts
    interval: 1m
    input_series:
      - { series: 'mesh_status_warnings', values: 0 1+0x40 }
    alert_rule_test:
      - { alertname: MeshUnhealthy, eval_time: 15m }
      - alertname: MeshUnhealthy
        eval_time: 16m
        exp_alerts:
          - exp_labels: { severity: info }
            exp_annotations: { summary: "`mesh status` has warnings" }
