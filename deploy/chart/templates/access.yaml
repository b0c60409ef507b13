{{- /* The ServiceAccount, roles and admission policy from manifests/, in the release's namespace, plus access for Prometheus. */}}
{{- $files := list "service-account" "cluster-role" "role" "admission-policy" }}
{{- if eq (index .Values.settings "cilium-objects" | default "ignore") "read" }}
{{- $files = append $files "cilium-objects/cluster-role" }}
{{- end }}
{{- if .Values.metrics.enabled }}{{ $files = append $files "metrics/access" }}{{ end }}
{{- if .Values.metrics.podMonitor }}{{ $files = append $files "prometheus-operator/pod-monitor" }}{{ end }}
{{- if .Values.metrics.rules }}{{ $files = append $files "prometheus-operator/rules" }}{{ end }}
{{- range $file := $files }}
{{- range $text := $.Files.Get (printf "manifests/%s.yaml" $file) | splitList "\n---\n" }}
{{- $object := fromYaml $text }}
{{- $_ := set $object.metadata "labels" (include "announcer.labels" $ | fromYaml) }}
{{- if hasPrefix "monitoring.coreos.com/" $object.apiVersion }}
{{- $_ := set $object.metadata "labels" (merge (deepCopy $.Values.metrics.labels) $object.metadata.labels) }}
{{- end }}
{{- if not (hasPrefix "Cluster" $object.kind) }}
{{- $_ := set $object.metadata "namespace" $.Release.Namespace }}
{{- end }}
{{- range $object.subjects }}
{{- $_ := set . "namespace" $.Release.Namespace }}
{{- end }}
{{- with dig "spec" "paramRef" dict $object }}
{{- $_ := set . "namespace" $.Release.Namespace }}
{{- end }}
{{- if and (eq $object.kind "Role") $.Values.peerKey.existingSecret }}
{{- /* With an existing Secret, the agents do not create a key. */}}
{{- $rules := list }}
{{- range $object.rules }}
{{- if not (has "secrets" .resources) }}{{ $rules = append $rules . }}{{ end }}
{{- end }}
{{- $_ := set $object "rules" $rules }}
{{- end }}
---
{{ toYaml $object }}
{{- end }}
{{- end }}
{{- if .Values.metrics.dashboard }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: announcer-dashboard
  namespace: {{ .Release.Namespace }}
  labels: {{- include "announcer.labels" . | nindent 4 }}
    grafana_dashboard: "1"
data:
  announcer.json: {{ .Files.Get "manifests/prometheus-operator/dashboard.json" | quote }}
{{- end }}
