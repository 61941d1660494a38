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

  - name: the severity decides whether and when a warning alerts
    interval: 1m
    input_series:
      - { series: 'mesh_status_warnings{kind="server",severity="critical",object="b"}', values: 1+0x40 }
      - { series: 'mesh_status_warnings{kind="node",severity="warning",object="n1"}', values: 1+0x40 }
      - { series: 'mesh_status_warnings{kind="slow-event",severity="info",object="n1.mail"}', values: 1+0x40 }
    alert_rule_test:
      - { alertname: MeshCritical, eval_time: 0m }
      - alertname: MeshCritical
        eval_time: 1m
        exp_alerts:
          - exp_labels: { kind: server, object: b, severity: critical }
            exp_annotations: { summary: "b: server; `mesh status` gives the cause" }
      - { alertname: MeshWarning, eval_time: 4m }
      - alertname: MeshWarning
        eval_time: 5m
        exp_alerts:
          - exp_labels: { kind: node, object: n1, severity: warning }
            exp_annotations: { summary: "n1: node; `mesh status` gives the cause" }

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

  - name: one service stops succeeding, one has many bad events, and a quiet one has a single bad event
    interval: 1m
    input_series:
      - series: 'messaging_process_duration_count{messaging_system="rabbitmq",messaging_operation_name="process",messaging_operation_type="process",messaging_destination_name="d",messaging_consumer_group_name="down"}'
        values: 0+60x10 600+0x30
      - series: 'messaging_process_duration_count{messaging_system="rabbitmq",messaging_operation_name="process",messaging_operation_type="process",messaging_destination_name="d",messaging_consumer_group_name="down",error_type="retry"}'
        values: 0+0x10 60+60x30
      - series: 'messaging_process_duration_count{messaging_system="rabbitmq",messaging_operation_name="process",messaging_operation_type="process",messaging_destination_name="d",messaging_consumer_group_name="busy"}'
        values: 0+60x40
      - series: 'messaging_process_duration_count{messaging_system="rabbitmq",messaging_operation_name="process",messaging_operation_type="process",messaging_destination_name="d",messaging_consumer_group_name="busy",error_type="retry"}'
        values: 0+60x40
      - series: 'messaging_process_duration_count{messaging_system="rabbitmq",messaging_operation_name="process",messaging_operation_type="process",messaging_destination_name="d",messaging_consumer_group_name="quiet",error_type="retry"}'
        values: 0 6+1x5 12+0x30
    alert_rule_test:
      - { alertname: MeshHandlersFailing, eval_time: 4m }
      - { alertname: MeshHandlersFailing, eval_time: 13m }
      - alertname: MeshHandlersFailing
        eval_time: 15m
        exp_alerts:
          - exp_labels: { messaging_consumer_group_name: down, severity: critical }
            exp_annotations: { summary: "down fails every event; check its log" }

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
