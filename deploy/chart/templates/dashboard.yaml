{{- /* The Grafana dashboard. The sidecar finds its ConfigMap by a label, and the operator through a GrafanaDashboard. */}}
{{- $metrics := .Values.metrics }}
{{- $operator := $metrics.grafanaOperator }}
{{- if or $metrics.dashboard $operator.enabled }}
{{- $labels := mergeOverwrite (ternary (dict "grafana_dashboard" "1") dict $metrics.dashboard) ($metrics.dashboardLabels | default dict) }}
{{- $metadata := dict "name" "announcer-dashboard" "labels" $labels "annotations" $metrics.dashboardAnnotations }}
{{- $data := dict "announcer.json" (.Files.Get "manifests/prometheus-operator/dashboard.json") }}
{{- include "announcer.render" (list . (dict "apiVersion" "v1" "kind" "ConfigMap" "metadata" $metadata "data" $data)) }}
{{- end }}

{{- if $operator.enabled }}
{{- $dashboard := .Files.Get "manifests/grafana-operator/dashboard.yaml" | fromYaml }}
{{- $spec := $dashboard.spec }}
{{- $_ := set $spec.configMapRef "name" (include "announcer.rename" (list . $spec.configMapRef.name)) }}
{{- $_ := set $spec "instanceSelector" ($operator.instanceSelector | default dict) }}
{{- $_ := set $spec "allowCrossNamespaceImport" $operator.allowCrossNamespaceImport }}
{{- with $operator.folder }}{{ $_ := set $spec "folder" . }}{{ end }}
{{- include "announcer.render" (list . $dashboard) }}
{{- end }}
