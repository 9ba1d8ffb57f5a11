# Alerts about a node. tests/packaging/node-alerts.yml makes each of them fire, and stay silent.
groups:
  - name: dep2p-node
    rules:
      - alert: Dep2pDown
        expr: up{job="dep2p"} == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: The daemon does not answer its scrape
          description: "Check the service and the scrape token: dep2p doctor, dep2p token ls."
      - alert: Dep2pDraining
        expr: dep2p_ready == 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: The daemon takes no new work
          description: "It was drained and not stopped. Restart it."
      - alert: Dep2pRestarting
        expr: resets(dep2p_uptime_seconds[30m]) >= 3
        labels: { severity: warning }
        annotations:
          summary: The daemon has restarted three times in half an hour
          description: "Its log has the reason of each end."
      - alert: Dep2pCutOff
        expr: dep2p_realm_members{state="up"} == 0 and ignoring (state) dep2p_realm_members{state="other"} > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: No other member of the realm {{ $labels.realm }} is up
          description: "Run dep2p netcheck there."
      - alert: Dep2pCertificateEnds
        expr: dep2p_realm_certificate_expiry_timestamp_seconds - time() < 5 * 86400
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: The node's certificate in the realm {{ $labels.realm }} ends within five days, or it has none
          description: "Start an admin's node, which renews it. Lower the five days if certificates live less than a week."
      - alert: Dep2pTlsCertificateEnds
        expr: dep2p_tls_certificate_expiry_timestamp_seconds - time() < 7 * 86400
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: The TLS certificate of the {{ $labels.listener }} listener has expired, or will within seven days
          description: "Renew it; `dep2p check` names the file. Lower the seven days if certificates live less than a month."
      - alert: Dep2pRelayFull
        expr: dep2p_relay_usage_ratio >= 0.9
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Members hold at least 90 percent of the relay's {{ $labels.resource }}
          description: "Raise limits.relay_reservations_max or limits.relay_circuits_max, or add a hub."
      - alert: Dep2pEnrolmentsRefused
        expr: increase(dep2p_enrolments_refused_total[15m]) > 0
        labels: { severity: warning }
        annotations:
          summary: Devices with an invite cannot join
          description: "`dep2p check` gives the reason. Make a new invite, or start an admin's node."
      - alert: Dep2pMeshEmpty
        expr: dep2p_topic_mesh == 0 and dep2p_topic_peers > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The topic {{ $labels.topic }} has neighbours and no mesh
          description: "The topic's page in dep2p dashboard has their scores."
      - alert: Dep2pDropsMessages
        expr: rate(dep2p_node_events_total{part=~"pubsub|public_pubsub|messaging", event=~"(messages|notifies)_dropped_.*"}[5m]) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: The node drops messages ({{ $labels.event }})
          description: "A reader is too slow, or a bound in [limits] is reached."
      - alert: Dep2pProgramLags
        expr: rate(dep2p_control_events_total{event=~"lagged_.*"}[5m]) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: A local program reads too slowly and loses lines ({{ $labels.event }})
          description: "Make it faster, or give it a queue."
      - alert: Dep2pReliableMessagesFailed
        expr: dep2p_outbox_messages{state="failed"} > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Reliable messages of the realm {{ $labels.realm }} have failed
          description: "Read dep2p outbox ls --failed, then replay or drop them."
      - alert: Dep2pLoopBlocked
        expr: dep2p_node_values{name="loop_delay_max_ms"} >= 1000
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The node stands still for seconds
          description: "Check whether the machine is overloaded or swapping."
      - alert: Dep2pDescriptorsRunOut
        expr: process_open_fds{job="dep2p"} / process_max_fds > 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The daemon uses most of its file descriptors
          description: "Raise LimitNOFILE, or lower connections_max in [limits]."
      - alert: Dep2pLogLinesLost
        expr: increase(dep2p_log_lines_dropped_total[10m]) > 0
        labels: { severity: warning }
        annotations:
          summary: The daemon cannot write its log
          description: "Check the disk of the log file."
  # Every finding of `dep2p check`, with the severity that it has there.
  - name: dep2p-findings
    rules:
      - alert: Dep2pFinding
        # Dep2pMemberFinding names each member that is down.
        expr: dep2p_findings{kind!="members_down"} > 0
        for: 45s
        annotations:
          summary: The node needs attention ({{ $labels.kind }} {{ $labels.cause }})
          description: "`dep2p check` there has the details and the remedy."
      - alert: Dep2pMemberFinding
        # Every scraped member has the same reports, and one alert is enough. To a hub that has just started, all
        # members are down. A member that is scraped itself has Dep2pFinding, but cannot know that it seems down.
        expr: >-
          max by (realm, member, peer, kind, cause, severity)
          ((dep2p_member_findings{kind="down"} or (dep2p_member_findings unless on (peer) dep2p_node_info))
          unless on (instance) dep2p_uptime_seconds < 90)
        for: 45s
        annotations:
          summary: The member {{ $labels.member }} needs attention ({{ $labels.kind }} {{ $labels.cause }})
          description: "Run `dep2p check --realm` on a hub, then `dep2p check` on that member."
