{{- /* The DaemonSet from manifests/, with the values applied. */}}
{{- $daemonset := .Files.Get "manifests/daemonset.yaml" | fromYaml }}
{{- $template := $daemonset.spec.template }}
{{- $pod := $template.spec }}
{{- $agent := first $pod.containers }}
{{- $labels := include "announcer.labels" . | fromYaml }}

{{- $_ := set $daemonset.metadata "namespace" .Release.Namespace }}
{{- $_ := set $daemonset.metadata "labels" $labels }}
{{- $_ := set $template.metadata "labels" $labels }}
{{- with .Values.podAnnotations }}{{ $_ := set $template.metadata "annotations" . }}{{ end }}
{{- $_ := set $daemonset.spec.updateStrategy.rollingUpdate "maxUnavailable" .Values.maxUnavailable }}

{{- range $name := list "priorityClassName" "nodeSelector" "tolerations" "affinity" "imagePullSecrets" }}
{{- $value := index $.Values $name }}
{{- if $value }}{{ $_ := set $pod $name $value }}{{ else }}{{ $_ := unset $pod $name }}{{ end }}
{{- end }}

{{- $_ := set $agent "image" (printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion)) }}
{{- $_ := set $agent "imagePullPolicy" .Values.image.pullPolicy }}
{{- with .Values.resources }}{{ $_ := set $agent "resources" . }}{{ end }}

{{- $env := list }}
{{- range $agent.env }}
{{- $isReplaced := or (and $.Values.peerKey.existingSecret (eq .name "ANNOUNCER_PEER_KEY_SECRET")) (and $.Values.settings.bpffs (eq .name "ANNOUNCER_BPFFS")) }}
{{- if not $isReplaced }}{{ $env = append $env . }}{{ end }}
{{- end }}
{{- if .Values.metrics.enabled }}
{{- $port := int64 .Values.metrics.port }}
{{- $env = append $env (dict "name" "ANNOUNCER_METRICS_PORT" "value" (toString $port)) }}
{{- $_ := set $agent "ports" (list (dict "name" "metrics" "containerPort" $port)) }}
{{- end }}
{{- $_ := set $agent "env" (concat $env (include "announcer.env" . | fromYamlArray)) }}

{{- range $pod.volumes }}
{{- if and (eq .name "peers") $.Values.peerKey.existingSecret }}
{{- $_ := set .secret "secretName" $.Values.peerKey.existingSecret }}
{{- end }}
{{- end }}

{{- with index .Values.settings "run-dir" }}
{{- $directory := . }}
{{- range $pod.volumes }}{{ if eq .name "run" }}{{ $_ := set .hostPath "path" $directory }}{{ end }}{{ end }}
{{- range $agent.volumeMounts }}{{ if eq .name "run" }}{{ $_ := set . "mountPath" $directory }}{{ end }}{{ end }}
{{- end }}

---
{{ toYaml $daemonset }}
