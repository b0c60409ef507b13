# For a Prometheus without the operator: what stands below `spec` is a file of rules.
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: announcer
spec:
  groups:
    - name: announcer
      rules:
        - alert: AnnouncerAgentDown
          expr: up{job="announcer"} == 0
          for: 2m
          labels: {severity: warning}
          annotations:
            summary: The agent at {{ $labels.instance }} does not answer.
            description: >-
              Other nodes take over its addresses if the node is dead; if only the agent is, its node goes on forwarding for 10
              minutes (--hold-time). See `kubectl -n announcer-system get pods -o wide`.
        - alert: AnnouncerAddressWithoutLeader
          expr: max by (reason) (announcer_vips_without_leader) > 0
          for: 1m
          labels: {severity: critical}
          annotations:
            summary: "{{ $value }} addresses are announced by no node ({{ $labels.reason }})."
            description: Clients cannot reach them. `announcer vips` lists them, `announcer explain ADDRESS` has the remedy.
        - alert: AnnouncerServiceWithoutAddress
          expr: max(announcer_services_waiting) > 0
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: "{{ $value }} Services wait for an address."
            description: "`announcer status` names them and says why."
        - alert: AnnouncerPoolNearlyUsedUp
          expr: |-
            max by (pool, family) (announcer_pool_addresses{state="free"})
              / max by (pool, family) (sum without (state) (announcer_pool_addresses)) < 0.1
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: Pool {{ $labels.pool }} has {{ $value | humanizePercentage }} of its {{ $labels.family }} addresses left.
            description: Add a block to the pool, or a second pool, before new Services have to wait.
        - alert: AnnouncerAddressConflict
          expr: max by (vip, mac) (announcer_vip_conflict) > 0
          for: 1m
          labels: {severity: critical}
          annotations:
            summary: The host with MAC {{ $labels.mac }} uses {{ $labels.vip }} as well.
            description: Give that host another address, or take the address out of the pool.
        - alert: AnnouncerTableNearlyFull
          expr: max by (instance, map) (announcer_map_entries{map!="half_open"} / announcer_map_capacity) > 0.8
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: "Table {{ $labels.map }} of {{ $labels.instance }} is {{ $value | humanizePercentage }} full."
            description: "`announcer status --node` on that node says what to do."
        - alert: AnnouncerProblem
          expr: max(announcer_problems{severity="error"}) > 0
          for: 10m
          labels: {severity: warning}
          annotations:
            summary: "`announcer status` shows {{ $value }} errors."
            description: Each stands there with its remedy.
