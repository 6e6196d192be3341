# Alert rules for Prometheus: name this file in its `rule_files`. The thresholds are starting points.
groups:
  - name: zmqagents
    rules:
      - alert: AgentsFailCalls
        expr: |
          sum by (rpc_method) (rate(rpc_server_call_duration_seconds_count{error_type!~"|CancelledError"}[5m]))
            / sum by (rpc_method) (rate(rpc_server_call_duration_seconds_count[5m])) > 0.05
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.rpc_method }} fails {{ $value | humanizePercentage }} of its calls"

      - alert: CallsReachNobody
        expr: |
          sum by (rpc_method) (rate(rpc_client_call_duration_seconds_count{error_type="AgentNotFound"}[5m])) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "No process hosts the agents for {{ $labels.rpc_method }}"

      - alert: EventLoopBlocked
        expr: zmqagents_event_loop_blocked == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A handler in {{ $labels.instance }} blocks all agents there; its log names the line"

      - alert: EventLoopLate
        expr: |
          histogram_quantile(0.9, sum by (instance, le) (rate(zmqagents_event_loop_lag_seconds_bucket[5m]))) > 0.2
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has event loop lag: all its agents wait"

      - alert: MessagesWait
        expr: sum by (zmqagents_agent_type, zmqagents_reason) (zmqagents_messages_waiting) > 1000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} messages to {{ $labels.zmqagents_agent_type }} wait: {{ $labels.zmqagents_reason }}"

      - alert: QueueWaitHigh
        expr: max by (zmqagents_agent_type) (zmqagents_queue_oldest_age_seconds) > 30
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.zmqagents_agent_type }} has had a message queued for {{ $value | humanizeDuration }}"

      - alert: QueueFull
        expr: sum by (zmqagents_agent_type) (rate(zmqagents_queue_refused_total[5m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.zmqagents_agent_type }} refuses calls because its queue is full"

      - alert: JobBacklog
        expr: max by (zmqagents_agent_type) (zmqagents_jobs_oldest_age_seconds) > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.zmqagents_agent_type }} has had a job unfinished for {{ $value | humanizeDuration }}"

      - alert: ProcessesUnreachable
        expr: sum by (instance) (zmqagents_peers{zmqagents_peer_state=~"unreachable|suspected"}) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} can't reach {{ $value }} processes of its cluster"
