# Without the operator, use the contents of `spec` as a Prometheus rule file.
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: announcer
spec:
  groups:
    - name: announcer
      rules:
        - alert: AnnouncerAgentDown
          expr: |-
            up{job="announcer"} == 0
              unless on (node) label_replace(announcer_peer_in_maintenance, "node", "$1", "peer", "(.+)")
          for: 2m
          labels: {severity: warning}
          annotations:
            summary: The agent on {{ or $labels.node $labels.instance }} is unreachable.
            description: >-
              If the node is down, its VIPs fail over. If only the agent is down, the datapath keeps forwarding for 10
              minutes (--datapath-timeout), but a BGP router keeps its routes only for the graceful restart time. See
              `kubectl -n announcer-system get pods -o wide`.
        - alert: AnnouncerServiceUnreachable
          expr: max by (service_namespace, service) (announcer_service_unhealthy{health="unreachable"}) > 0
          for: 2m
          labels: {severity: critical}
          annotations:
            summary: Clients cannot reach Service {{ $labels.service_namespace }}/{{ $labels.service }}.
            description: "`kubectl announcer status` shows the cause and the remedy."
        - alert: AnnouncerServiceHealthUnknown
          expr: max by (service_namespace, service) (announcer_service_unhealthy{health="unknown"}) > 0
          for: 15m
          labels: {severity: warning}
          annotations:
            summary: announcer cannot verify that clients reach Service {{ $labels.service_namespace }}/{{ $labels.service }}.
            description: >-
              The Service may have lost its BGP advertisement. `kubectl announcer status` shows the cause. This alert also
              fires for a working static route, and during a migration. In those cases, set the Helm value
              metrics.alerts.AnnouncerServiceHealthUnknown.enabled to false.
        - alert: AnnouncerBGPSessionDown
          expr: min by (instance, node, session) (announcer_bgp_session_up) == 0
          for: 2m
          labels: {severity: warning}
          annotations:
            summary: BGP session {{ $labels.session }} of {{ or $labels.node $labels.instance }} is not Established.
            description: The node advertises no routes to that peer. `kubectl announcer bgp` shows the last error.
        - alert: AnnouncerAddressWithoutLeader
          expr: max by (reason) (announcer_vips_without_leader) > 0
          for: 1m
          labels: {severity: critical}
          annotations:
            summary: "{{ $value }} VIPs have no leader ({{ $labels.reason }})."
            description: Clients cannot reach them. `kubectl announcer status` shows the cause and the affected Services.
        - alert: AnnouncerServiceWithoutAddress
          expr: max(announcer_services_waiting) > 0
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: "{{ $value }} Services are waiting for an IP."
            description: "`kubectl announcer status` lists them with the reason."
        - alert: AnnouncerPoolNearlyExhausted
          expr: |-
            (max by (pool, family) (announcer_pool_addresses{state="free"})
              / max by (pool, family) (sum without (state) (announcer_pool_addresses))
              and on () max(announcer_services_waiting) > 0) < 0.1
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: Pool {{ $labels.pool }} has {{ $value | humanizePercentage }} of its {{ $labels.family }} addresses left.
            description: A Service is waiting for an IP. If it needs this pool, add a block or a second pool.
        - alert: AnnouncerAddressConflict
          expr: max by (vip, mac) (announcer_vip_conflict) > 0
          for: 1m
          labels: {severity: critical}
          annotations:
            summary: The host with MAC {{ $labels.mac }} also uses {{ $labels.vip }}.
            description: Change that host's IP, or remove the IP from the pool.
        - alert: AnnouncerTableNearlyFull
          expr: max by (instance, node, map) (announcer_map_entries{map!="half_open"} / announcer_map_capacity) > 0.8
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: "Table {{ $labels.map }} of {{ or $labels.node $labels.instance }} is {{ $value | humanizePercentage }} full."
            description: "`kubectl announcer status --node {{ or $labels.node \"NODE\" }}` shows the remedy."
        - alert: AnnouncerProblem
          expr: max(announcer_problems{severity="error"}) > 0
          for: 10m
          labels: {severity: warning}
          annotations:
            summary: "`kubectl announcer status` shows {{ $value }} errors."
            description: Run `kubectl announcer status` for the causes and remedies.
