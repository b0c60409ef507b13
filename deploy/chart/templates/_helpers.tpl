{{- define "announcer.labels" -}}
app.kubernetes.io/name: announcer
app.kubernetes.io/part-of: announcer
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
{{- end }}

{{- /* Formats a setting for an environment variable. YAML parses a bare yes or no as a boolean. */}}
{{- define "announcer.setting" -}}
{{- if kindIs "slice" . }}{{ join "," . }}
{{- else if kindIs "bool" . }}{{ ternary "yes" "no" . }}
{{- else if kindIs "string" . }}{{ . }}
{{- else }}{{ int64 . }}
{{- end }}
{{- end }}

{{- /* The environment variables that the values add to the agent, as a list. */}}
{{- define "announcer.env" -}}
{{- range $name, $value := .Values.settings }}
{{- /* The node's /sys/fs/bpf is the container's /bpf. */}}
{{- if eq $name "bpffs" }}{{ $value = replace "/sys/fs/bpf/" "/bpf/" $value }}{{ end }}
- name: ANNOUNCER_{{ $name | upper | replace "-" "_" }}
  value: {{ include "announcer.setting" $value | quote }}
{{- end }}
{{- with .Values.k8sServiceHost }}
- name: KUBERNETES_SERVICE_HOST
  value: {{ . | quote }}
{{- end }}
{{- with .Values.k8sServicePort }}
- name: KUBERNETES_SERVICE_PORT
  value: {{ include "announcer.setting" . | quote }}
{{- end }}
{{- end }}
