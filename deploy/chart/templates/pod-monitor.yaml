{{- if .Values.metrics.podMonitor }}
{{- if not .Values.metrics.enabled }}
{{- fail "metrics.podMonitor: the agents have no metrics port to scrape; also set metrics.enabled to true" }}
{{- end }}
{{- $monitor := .Files.Get "manifests/prometheus-operator/pod-monitor.yaml" | fromYaml }}
{{- $_ := set $monitor.metadata "labels" .Values.metrics.labels }}
{{- range $monitor.spec.podMetricsEndpoints }}
{{- $_ := set .authorization.credentials "name" (include "announcer.rename" (list $ .authorization.credentials.name)) }}
{{- end }}
{{- include "announcer.render" (list . $monitor) }}
{{- end }}
