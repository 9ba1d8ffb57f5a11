# For `promtool test rules`: each alert fires for the instance `bad`, and none for `good`.
rule_files: [../../packaging/prometheus/node.rules.yml, ../../packaging/prometheus/queues.rules.yml]
tests:
  - interval: 1m
    input_series:
      - { series: 'up{job="dep2p",instance="bad"}', values: '0x40' }
      - { series: 'up{job="dep2p",instance="good"}', values: '1x40' }
      - { series: 'dep2p_ready{instance="bad"}', values: '0x40' }
      - { series: 'dep2p_ready{instance="good"}', values: '1x40' }
      - { series: 'dep2p_uptime_seconds{instance="bad"}', values: '0+60x9 0+60x9 0+60x9 0+60x10' }
      - { series: 'dep2p_uptime_seconds{instance="good"}', values: '0+60x20 0+60x19' }
      - { series: 'dep2p_realm_members{state="up",instance="bad"}', values: '0x40' }
      - { series: 'dep2p_realm_members{state="up",instance="good"}', values: '0x40' }
      - { series: 'dep2p_realm_members{state="other",instance="bad"}', values: '2x40' }
      - { series: 'dep2p_realm_members{state="other",instance="good"}', values: '0x40' }
      - { series: 'dep2p_realm_certificate_expiry_timestamp_seconds{instance="bad"}', values: '86400x40' }
      - { series: 'dep2p_realm_certificate_expiry_timestamp_seconds{instance="good"}', values: '1209600x40' }
      - { series: 'dep2p_topic_mesh{instance="bad"}', values: '0x40' }
      - { series: 'dep2p_topic_mesh{instance="good"}', values: '0x40' }
      - { series: 'dep2p_topic_peers{instance="bad"}', values: '3x40' }
      - { series: 'dep2p_topic_peers{instance="good"}', values: '0x40' }
      - { series: 'dep2p_node_events_total{part="pubsub",event="messages_dropped_peer_gone",instance="bad"}', values: '0+5x40' }
      - { series: 'dep2p_node_events_total{part="pubsub",event="messages_dropped_peer_gone",instance="good"}', values: '7x40' }
      - { series: 'dep2p_control_events_total{event="lagged_topics",instance="bad"}', values: '0+5x40' }
      - { series: 'dep2p_control_events_total{event="lagged_topics",instance="good"}', values: '7x40' }
      - { series: 'dep2p_outbox_messages{state="failed",instance="bad"}', values: '1x40' }
      - { series: 'dep2p_outbox_messages{state="failed",instance="good"}', values: '0x40' }
      - { series: 'dep2p_node_values{name="loop_delay_max_ms",instance="bad"}', values: '2000x40' }
      - { series: 'dep2p_node_values{name="loop_delay_max_ms",instance="good"}', values: '20x40' }
      - { series: 'process_open_fds{job="dep2p",instance="bad"}', values: '900x40' }
      - { series: 'process_open_fds{job="dep2p",instance="good"}', values: '50x40' }
      - { series: 'process_max_fds{job="dep2p",instance="bad"}', values: '1024x40' }
      - { series: 'process_max_fds{job="dep2p",instance="good"}', values: '1024x40' }
      - { series: 'dep2p_log_lines_dropped_total{instance="bad"}', values: '0+1x40' }
      - { series: 'dep2p_log_lines_dropped_total{instance="good"}', values: '3x40' }
      - { series: 'dep2p_tls_certificate_expiry_timestamp_seconds{instance="bad"}', values: '86400x40' }
      - { series: 'dep2p_tls_certificate_expiry_timestamp_seconds{instance="good"}', values: '1209600x40' }
      - { series: 'dep2p_relay_usage_ratio{instance="bad"}', values: '1x40' }
      - { series: 'dep2p_relay_usage_ratio{instance="good"}', values: '0.5x40' }
      - { series: 'dep2p_enrolments_refused_total{instance="bad"}', values: '0+1x40' }
      - { series: 'dep2p_enrolments_refused_total{instance="good"}', values: '3x40' }
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples:
          - { labels: '{alertname="Dep2pTlsCertificateEnds",instance="bad"}', value: 1 }
          - { labels: '{alertname="Dep2pRelayFull",instance="bad"}', value: 1 }
          - { labels: '{alertname="Dep2pEnrolmentsRefused",instance="bad"}', value: 1 }
          - { labels: '{alertname="Dep2pDown",instance="bad"}', value: 1 }
          - { labels: '{alertname="Dep2pDraining",instance="bad"}', value: 1 }
          - { labels: '{alertname="Dep2pRestarting",instance="bad"}', value: 1 }
          - { labels: '{alertname="Dep2pCutOff",instance="bad"}', value: 1 }
          - { labels: '{alertname="Dep2pCertificateEnds",instance="bad"}', value: 1 }
          - { labels: '{alertname="Dep2pMeshEmpty",instance="bad"}', value: 1 }
          - { labels: '{alertname="Dep2pDropsMessages",instance="bad"}', value: 1 }
          - { labels: '{alertname="Dep2pProgramLags",instance="bad"}', value: 1 }
          - { labels: '{alertname="Dep2pReliableMessagesFailed",instance="bad"}', value: 1 }
          - { labels: '{alertname="Dep2pLoopBlocked",instance="bad"}', value: 1 }
          - { labels: '{alertname="Dep2pDescriptorsRunOut",instance="bad"}', value: 1 }
          - { labels: '{alertname="Dep2pLogLinesLost",instance="bad"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'dep2p_uptime_seconds{instance="restarted"}', values: '9000 0+60x7' }
      - { series: 'dep2p_member_findings{instance="restarted",member="south",kind="down"}', values: '_ 1 1 stale' }
      - { series: 'dep2p_member_findings{instance="hub",member="west",kind="delays"}', values: '_ _ 1 stale' }
      - { series: 'dep2p_findings{instance="hub",kind="disk",severity="warning"}', values: '1x5 stale' }
      - { series: 'dep2p_member_findings{instance="hub",member="north",kind="store",severity="critical"}', values: '1x5 stale' }
      - { series: 'dep2p_member_findings{instance="spare",member="north",kind="store",severity="critical"}', values: '1x5 stale' }
    promql_expr_test:
      - expr: count by (alertname, member, kind, severity) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples:
          - { labels: '{alertname="Dep2pFinding",kind="disk",severity="warning"}', value: 1 }
          - { labels: '{alertname="Dep2pMemberFinding",member="north",kind="store",severity="critical"}', value: 1 }
      - { expr: ALERTS, eval_time: 8m, exp_samples: [] }
  - name: a cron worker that no scrape meets is no missing consumer
    interval: 1m
    input_series:
      - { series: 'dep2p_channel_oldest_seconds{queue="cron"}', values: '30x25' }
      - { series: 'dep2p_channel_consumers{queue="cron"}', values: '0x25' }
      - { series: 'dep2p_channel_paused{queue="cron"}', values: '0x25' }
      - { series: 'dep2p_channel_finished_total{queue="cron"}', values: '0+5x4 20x20' }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 15m, exp_samples: [] }
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 25m
        exp_samples: [{ labels: '{alertname="Dep2pChannelWithoutConsumer"}', value: 1 }]
  - name: a finding of a scraped member alerts once
    interval: 1m
    input_series:
      - { series: 'dep2p_node_info{instance="north",peer="N"}', values: '1x5' }
      - { series: 'dep2p_findings{instance="north",kind="disk"}', values: '1x5' }
      - { series: 'dep2p_findings{instance="hub",kind="members_down"}', values: '1x5' }
      - { series: 'dep2p_member_findings{instance="hub",peer="N",kind="disk"}', values: '1x5' }
      - { series: 'dep2p_member_findings{instance="hub",peer="N",kind="down"}', values: '1x5' }
      - { series: 'dep2p_member_findings{instance="hub",peer="S",kind="disk"}', values: '1x5' }
    promql_expr_test:
      - expr: count by (alertname, peer, kind) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples:
          - { labels: '{alertname="Dep2pFinding",kind="disk"}', value: 1 }
          - { labels: '{alertname="Dep2pMemberFinding",peer="N",kind="down"}', value: 1 }
          - { labels: '{alertname="Dep2pMemberFinding",peer="S",kind="disk"}', value: 1 }
  - interval: 1m
    input_series:
      - { series: 'dep2p_durable_oldest_seconds{reader="bad"}', values: '0+60x70' }
      - { series: 'dep2p_durable_oldest_seconds{reader="good"}', values: '5x70' }
      - { series: 'dep2p_mqtt_session_lag{client="bad"}', values: '200x70' }
      - { series: 'dep2p_mqtt_session_lag{client="good"}', values: '3x70' }
    promql_expr_test:
      - expr: count by (alertname, reader, client) (ALERTS{alertstate="firing"})
        eval_time: 65m
        exp_samples:
          - { labels: '{alertname="Dep2pDurableNameFallsBehind",reader="bad"}', value: 1 }
          - { labels: '{alertname="Dep2pMqttSessionFallsBehind",client="bad"}', value: 1 }
