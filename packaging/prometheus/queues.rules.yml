# Alerts on durable queues. Name this file under `rule_files` in prometheus.yml, and fit the times to your work.
# The metrics: docs/reference/metrics.md.
groups:
  - name: dep2p-queues
    rules:
      - alert: Dep2pQueueStoreFails
        expr: dep2p_queues_store_ok == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The store of the queues on {{ $labels.instance }} fails or hangs."
          description: "Nothing is acknowledged. `dep2p status` has the cause."
      - alert: Dep2pQueuesWithoutBroker
        expr: dep2p_queues_owner_silent_seconds > 60
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The owner of the store of {{ $labels.instance }} is silent, and no node has taken over."
          description: "Check the database and its synchronous standby."
      - alert: Dep2pQueueBrokerFlaps
        expr: changes(dep2p_queues_owner_term[15m]) > 3
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "The queues of {{ $labels.instance }} change their broker again and again."
          description: "Look for pauses of nodes or database, or raise standby_lease_s."
      - alert: Dep2pQueueNearlyFull
        expr: dep2p_queue_fill_ratio > 0.9
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The queue {{ $labels.queue }} is nearly full."
          description: "Publishers wait when it is full. `dep2p queue stats {{ $labels.queue }}` shows the channel that lags."
      - alert: Dep2pChannelWithoutConsumer
        # A worker that cron starts may come and go between two scrapes.
        expr: >-
          dep2p_channel_oldest_seconds > 0 and dep2p_channel_consumers == 0 and dep2p_channel_paused == 0
          unless increase(dep2p_channel_finished_total[10m]) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Messages wait in {{ $labels.queue }}/{{ $labels.channel }}, and it has no consumer."
          description: "Start the consumer, or delete the channel."
      - alert: Dep2pChannelFallsBehind
        expr: dep2p_channel_oldest_seconds > 900 and dep2p_channel_consumers > 0 and dep2p_channel_paused == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "A message of {{ $labels.queue }}/{{ $labels.channel }} has been due for more than 15 minutes."
          description: "`dep2p queue consumers {{ $labels.queue }} {{ $labels.channel }}` shows who holds messages. Add consumers, or raise the channel's rate."
      - alert: Dep2pDurableNameFallsBehind
        expr: max by (realm, queue, reader, id) (dep2p_durable_oldest_seconds) > 900
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "A message of {{ $labels.queue }} has waited for {{ $labels.reader }} for more than 15 minutes."
          description: "Start its program, or delete the name with `dep2p queue durable rm`."
      - alert: Dep2pMqttSessionFallsBehind
        # Devices may sleep with a few commands waiting.
        expr: dep2p_mqtt_session_lag > 100
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "Messages pile up for the MQTT client {{ $labels.client }}."
          description: "Start the client, or end its session if it will not return."
      - alert: Dep2pChannelRedelivers
        expr: rate(dep2p_channel_redelivered_total[10m]) > 0.2 * rate(dep2p_channel_delivered_total[10m])
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "More than a fifth of the deliveries of {{ $labels.queue }}/{{ $labels.channel }} are repeats."
          description: "Its handlers fail, or need longer than the message's time."
      - alert: Dep2pChannelHasNewDeadLetters
        expr: increase(dep2p_channel_dead_total[15m]) > 0
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.queue }}/{{ $labels.channel }} has given messages up."
          description: "`dep2p queue dlq ls {{ $labels.queue }} {{ $labels.channel }}` has the reasons."
      - alert: Dep2pScheduleDoesNotRun
        expr: dep2p_queue_schedule_late_seconds > 300 or ignoring (result) increase(dep2p_queue_schedule_runs_total{result="missed"}[15m]) > 0
        for: 0m
        labels:
          severity: warning
        annotations:
          summary: "A schedule of {{ $labels.queue }} is late or has missed runs."
          description: "`dep2p queue schedule ls {{ $labels.queue }}` has the reason."
      - alert: Dep2pPartitionMoveHangs
        expr: dep2p_queue_distributed{name="moves_holding"} > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "A moving partition of a queue of {{ $labels.instance }} delivers nothing, or its move cannot end."
          description: "`dep2p queue route` shows what the move waits for."
